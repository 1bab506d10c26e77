//! Splits large writes into chunks so that no thread monopolizes a core in the kernel.
//!
//! Recent Linux kernels copy written data into the page cache in units called folios, which can be
//! as large as the write (up to 2 MiB on ext4). A non-preemptive kernel yields the core only
//! between folios. The sled storage engine writes a whole log segment in one call when the segment
//! fills up. On Linux 6.18 in a two-core virtual machine, writing a 16 MiB segment blocked one of
//! the cores eight times, for 5.3 ms each time.
//!
//! This module therefore overrides libc's `pwrite64`, which the standard library uses for every
//! positional write, and caps each call at 128 KiB. Callers such as `write_all_at` already handle
//! short writes, and the kernel can reschedule between calls.
//!
//! The override exists only on 64-bit Linux with glibc. Other platforms work correctly without it,
//! because it affects only latency.

#[cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]
#[allow(unsafe_code, reason = "overrides one C symbol and calls another")]
mod linux {
    use libc::{c_int, c_void, off64_t, size_t, ssize_t};

    /// The maximum number of bytes written by one call.
    pub(super) const MAX_WRITE_BYTES: usize = 128 << 10;

    /// Overrides libc's `pwrite64` with a version that writes at most one chunk.
    ///
    /// It calls `pwrite`, which is the same function in libc, instead of making the system call
    /// directly. That keeps `LD_PRELOAD` shims working, such as the one in the power loss tests.
    // SAFETY: no other object file in the binary defines this symbol. libc's definition is in a
    // shared library, so this one takes precedence, and the signatures match.
    #[unsafe(no_mangle)]
    extern "C" fn pwrite64(
        fd: c_int,
        bytes: *const c_void,
        count: size_t,
        offset: off64_t,
    ) -> ssize_t {
        // SAFETY: `pwrite` returns EFAULT or EBADF for invalid arguments, and it reads no more
        // bytes than the caller passed in.
        unsafe { libc::pwrite(fd, bytes, count.min(MAX_WRITE_BYTES), offset) }
    }
}

#[cfg(all(test, target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]
mod tests {
    use std::io;
    use std::os::unix::fs::FileExt;

    use super::linux::MAX_WRITE_BYTES;

    #[test]
    fn write_at_caps_its_size_and_write_all_at_writes_everything() {
        let file = tempfile::tempfile().unwrap();
        let bytes: Vec<u8> = (0..3 * MAX_WRITE_BYTES + 5).map(|n| (n % 251) as u8).collect();
        assert_eq!(file.write_at(&bytes, 7).unwrap(), MAX_WRITE_BYTES);
        file.write_all_at(&bytes, 7).unwrap();
        let mut read = vec![0; bytes.len()];
        file.read_exact_at(&mut read, 7).unwrap();
        assert!(read == bytes);
        assert_eq!(file.metadata().unwrap().len(), 7 + bytes.len() as u64);
    }

    #[test]
    fn small_write_completes_and_errors_propagate() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(file.as_file().write_at(b"small", 0).unwrap(), 5);
        let readable = std::fs::File::open(file.path()).unwrap();
        let error = readable.write_at(b"x", 0).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EBADF), "{error}");
        assert_eq!(io::Error::last_os_error().raw_os_error(), Some(libc::EBADF));
    }
}
