//! Compiles the peer protocol to Rust with `protox`, so that `protoc` does not have to be
//! installed.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(["coterie/cluster/v1/cluster.proto"], ["proto"])?;
    // Default stubs return `Unimplemented`, so each port implements only the methods it serves.
    tonic_prost_build::configure()
        .generate_default_stubs(true)
        .bytes(".")
        .compile_fds(descriptors)?;
    Ok(())
}
