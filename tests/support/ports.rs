//! Reserves loopback ports for servers that cannot be given an open socket.
//!
//! Binding port 0 and closing the socket is not enough, because another test or an outgoing
//! connection may take the port before the server binds it, or while the server restarts. Instead,
//! the ports in a range that the operating system never assigns are divided into blocks. A process
//! locks a block by binding a UDP socket to its first port, and hands out each of the other ports
//! once. It keeps the lock until it exits.
//!
//! Unlike a lock file, the socket has exactly the scope of the ports that it protects. It excludes
//! the tests of other users and checkouts, and leaves nothing behind.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use parking_lot::Mutex;

/// The first port of the first block. The blocks end at port 28,000, which is below the ephemeral
/// range of Linux (from 32,768) and macOS (from 49,152). The scripts in `.ci` use fixed ports
/// outside the blocks.
const FIRST_PORT: u16 = 20_000;
const BLOCK_COUNT: u16 = 160;
const PORTS_PER_BLOCK: u16 = 50;

/// Returns a loopback address whose TCP and UDP port no other test uses until this process exits.
///
/// # Panics
///
/// Panics if all blocks are in use.
pub fn free_address() -> SocketAddr {
    static ALLOCATOR: Mutex<PortAllocator> = Mutex::new(PortAllocator::new());
    ALLOCATOR.lock().allocate()
}

/// The blocks that one process has locked.
struct PortAllocator {
    locks: Vec<UdpSocket>,
    /// The addresses in the locked blocks that have not been handed out.
    unused: Vec<SocketAddr>,
}

impl PortAllocator {
    const fn new() -> Self {
        PortAllocator { locks: Vec::new(), unused: Vec::new() }
    }

    fn allocate(&mut self) -> SocketAddr {
        loop {
            match self.unused.pop() {
                Some(address) => return address,
                None => self.lock_another_block(),
            }
        }
    }

    fn lock_another_block(&mut self) {
        // Start at a different block in each process. If a test was killed, its nodes may still be
        // gossiping to the ports that it used.
        let start = (std::process::id() % u32::from(BLOCK_COUNT)) as u16;
        for offset in 0..BLOCK_COUNT {
            let first = FIRST_PORT + (start + offset) % BLOCK_COUNT * PORTS_PER_BLOCK;
            let Ok(lock) = UdpSocket::bind(loopback(first)) else { continue };
            self.locks.push(lock);
            // Programs other than tests do not know about the lock, so skip the ports they use.
            let addresses = (first + 1..first + PORTS_PER_BLOCK).map(loopback);
            self.unused.extend(addresses.filter(|address| is_unbound(*address)));
            return;
        }
        panic!("all {BLOCK_COUNT} blocks of test ports, starting at port {FIRST_PORT}, are in use");
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

fn is_unbound(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn allocators_never_return_the_same_address() {
        // The two allocators share no state and start at the same block, as two processes might.
        let mut allocators = [PortAllocator::new(), PortAllocator::new()];
        let mut seen = BTreeSet::new();
        for _ in 0..2 * PORTS_PER_BLOCK {
            for allocator in &mut allocators {
                let address = allocator.allocate();
                assert!(address.ip().is_loopback());
                assert!(seen.insert(address), "{address} was returned twice");
            }
        }
    }
}
