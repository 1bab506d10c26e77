//! Reads single key presses from the terminal, for `coterie top`.

use std::future::pending;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::getpgrp;
use rustix::stdio::stdin;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcsetattr,
};

/// How often to check for a key press. Polling avoids a blocking read, which could not be canceled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Turns off line buffering and echo on the terminal, and restores them on drop.
pub(crate) struct Keyboard {
    /// The terminal's previous settings, or `None` if they were not changed.
    original: Option<Termios>,
}

impl Keyboard {
    /// Takes over the keyboard. Does nothing unless stdin is a terminal and this process is in its
    /// foreground.
    pub(crate) fn open() -> Keyboard {
        let original = tcgetattr(stdin()).ok().filter(|_| Keyboard::is_foreground());
        if let Some(mut unbuffered) = original.clone() {
            unbuffered.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
            unbuffered.special_codes[SpecialCodeIndex::VMIN] = 1;
            let _best_effort = tcsetattr(stdin(), OptionalActions::Now, &unbuffered);
        }
        Keyboard { original }
    }

    /// Waits until the user presses `q`. Never returns if there is no keyboard.
    pub(crate) async fn wait_for_quit(&self) {
        if self.original.is_none() {
            return pending().await;
        }
        while !Keyboard::read_pressed_keys().iter().any(|key| key.eq_ignore_ascii_case(&b'q')) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the input that is available without blocking.
    fn read_pressed_keys() -> Vec<u8> {
        let mut input = [PollFd::from_borrowed_fd(stdin(), PollFlags::IN)];
        if !Keyboard::is_foreground() || poll(&mut input, Some(&Timespec::default())) != Ok(1) {
            return Vec::new();
        }
        let mut keys = [0_u8; 64];
        let count = rustix::io::read(stdin(), &mut keys).unwrap_or(0);
        keys[..count].to_vec()
    }

    /// Returns whether this process may use the terminal. The kernel stops a background process
    /// that reads from its terminal or changes the settings.
    fn is_foreground() -> bool {
        tcgetpgrp(stdin()).is_ok_and(|foreground| foreground == getpgrp())
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        if let Some(original) = self.original.as_ref().filter(|_| Keyboard::is_foreground()) {
            let _best_effort = tcsetattr(stdin(), OptionalActions::Now, original);
        }
    }
}
