//! Records panic messages, so that a failed test can repeat its message after the node logs.

use std::cell::RefCell;
use std::sync::Once;

/// The length at which a recorded message is truncated. A failed comparison of large collections
/// would otherwise push its own location out of the last part of the output.
const MAX_MESSAGE_CHARS: usize = 2000;

thread_local! {
    static LAST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Starts recording the panics of all threads. Further calls have no effect.
pub(super) fn install_hook() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let message: String = info.to_string().chars().take(MAX_MESSAGE_CHARS).collect();
            // Ignore the result: `try_with` fails only while the thread is exiting.
            let _ = LAST_PANIC.try_with(|last| last.replace(Some(message)));
            previous_hook(info);
        }));
    });
}

/// Returns the location and the message of the current thread's latest panic.
pub(super) fn last_message() -> Option<String> {
    LAST_PANIC.with_borrow(Option::clone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_is_recorded_with_its_location() {
        install_hook();
        let result: std::thread::Result<()> = std::panic::catch_unwind(|| panic!("missing key"));
        assert!(result.is_err());
        let message = last_message().expect("a recorded panic");
        assert!(message.contains(file!()) && message.ends_with("missing key"), "{message}");
    }
}
