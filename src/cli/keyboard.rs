//! Reads single key presses from the terminal, for `coterie top`.

use std::future::pending;
use std::time::Duration;

use libc::{STDIN_FILENO, termios};

/// How often to check for a key press. Polling avoids a blocking read, which could not be canceled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Turns off line buffering and echo on the terminal, and restores them on drop.
pub(crate) struct Keyboard {
    /// The terminal's previous settings, or `None` if they were not changed.
    original: Option<termios>,
}

#[allow(unsafe_code, reason = "std has no safe wrappers for terminal settings or poll")]
impl Keyboard {
    /// Takes over the keyboard. Does nothing unless stdin is a terminal and this process is in its
    /// foreground.
    pub(crate) fn open() -> Keyboard {
        // SAFETY: an all-zero `termios` is valid, and the pointers refer to local variables.
        unsafe {
            let mut original: termios = std::mem::zeroed();
            if !Keyboard::is_foreground() || libc::tcgetattr(STDIN_FILENO, &raw mut original) != 0 {
                return Keyboard { original: None };
            }
            let mut unbuffered = original;
            unbuffered.c_lflag &= !(libc::ICANON | libc::ECHO);
            unbuffered.c_cc[libc::VMIN] = 1;
            libc::tcsetattr(STDIN_FILENO, libc::TCSANOW, &raw const unbuffered);
            Keyboard { original: Some(original) }
        }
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
        let mut keys = [0_u8; 64];
        let mut stdin = libc::pollfd { fd: STDIN_FILENO, events: libc::POLLIN, revents: 0 };
        // SAFETY: the pointers refer to local variables of the stated sizes.
        let count = unsafe {
            match Keyboard::is_foreground() && libc::poll(&raw mut stdin, 1, 0) > 0 {
                true => libc::read(STDIN_FILENO, keys.as_mut_ptr().cast(), keys.len()),
                false => 0,
            }
        };
        keys[..usize::try_from(count).unwrap_or(0)].to_vec()
    }

    /// Returns whether this process may use the terminal. The kernel stops a background process
    /// that reads from its terminal or changes the settings.
    fn is_foreground() -> bool {
        // SAFETY: neither call takes a pointer.
        unsafe { libc::tcgetpgrp(STDIN_FILENO) == libc::getpgrp() }
    }
}

impl Drop for Keyboard {
    #[allow(unsafe_code, reason = "std has no safe wrapper for terminal settings")]
    fn drop(&mut self) {
        if let Some(original) = self.original.as_ref().filter(|_| Keyboard::is_foreground()) {
            // SAFETY: the pointer refers to the settings that `open` read.
            unsafe { libc::tcsetattr(STDIN_FILENO, libc::TCSANOW, original) };
        }
    }
}
