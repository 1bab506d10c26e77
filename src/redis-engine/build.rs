//! Compiles the patched Lua interpreter in `lua/`, which `mlua` then uses in place of its own.

use std::error::Error;
use std::fs;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=lua");
    let mut sources = Vec::new();
    for entry in fs::read_dir("lua")? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "c") {
            sources.push(path);
        }
    }
    // A fixed order makes the build reproducible.
    sources.sort();
    let mut build = cc::Build::new();
    if std::env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_some() {
        build.define("LUA_USE_APICHECK", None);
    }
    build
        .files(sources)
        .define("LUA_USE_POSIX", None)
        // The table library does `int` arithmetic on indices from scripts, so signed overflow must
        // be defined.
        .flag("-fwrapv")
        .warnings(false)
        // `mlua` comes after this crate on the linker's command line. Without this modifier, the
        // linker would discard the objects that only `mlua` references.
        .link_lib_modifier("+whole-archive")
        .try_compile("lua")?;
    Ok(())
}
