//! Patches and compiles the Lua interpreter, which `mlua` then uses in place of its own.
//!
//! The sources come from the `lua-src` crate. `lua/README.md` describes the changes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use diffy::Patch;
// The dependency provides only files.
use lua_src as _;

const PATCH_FILE: &str = "lua/coterie.patch";

/// The libraries that scripts must not reach. `lua/lomitted.c` replaces them.
const OMITTED_FILES: [&str; 4] = ["ldblib.c", "liolib.c", "loadlib.c", "loslib.c"];

/// A package that depends only on `lua-src`. The workspace's lock file selects the version.
const PROBE_MANIFEST: &str = r#"
package = { name = "lua-probe", edition = "2024" }
lib = { path = "lib.rs" }
dependencies = { lua-src = "*" }
workspace = {}
"#;

fn main() -> Result<()> {
    println!("cargo:rerun-if-changed=lua");
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").context("OUT_DIR is not set")?);
    let upstream_dir = locate_upstream_sources(&out_dir.join("probe"))
        .context("cannot locate the sources of the lua-src crate")?;
    let patched_dir = out_dir.join("lua");
    let mut files = copy_sources(&upstream_dir, &patched_dir)?;
    files.extend(copy_sources(Path::new("lua"), &patched_dir)?);
    apply_patch(&patched_dir)?;
    compile(files)
}

/// Returns the directory of Lua 5.1 in `lua-src`, which has no API for it.
///
/// `cargo metadata` on the workspace would need crates that this build has not downloaded, so it
/// runs on a probe package. It inherits the working directory, and with it the configuration of a
/// vendored registry.
fn locate_upstream_sources(probe_dir: &Path) -> Result<PathBuf> {
    let manifest = probe_dir.join("Cargo.toml");
    fs::create_dir_all(probe_dir)?;
    fs::write(&manifest, PROBE_MANIFEST)?;
    fs::write(probe_dir.join("Cargo.lock"), fs::read("../../Cargo.lock")?)?;
    let output = Command::new(env::var("CARGO")?)
        .args(["metadata", "--offline", "--format-version=1", "--manifest-path"])
        .arg(manifest)
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let upstream_manifest = metadata["packages"]
        .as_array()
        .and_then(|packages| packages.iter().find(|package| package["name"] == "lua-src"))
        .and_then(|package| package["manifest_path"].as_str())
        .context("`cargo metadata` does not list it")?;
    Ok(Path::new(upstream_manifest).with_file_name("lua-5.1.5"))
}

/// Copies the files of a directory, except for [`OMITTED_FILES`], and returns their new paths.
fn copy_sources(from: &Path, to: &Path) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(to)?;
    let mut copies = Vec::new();
    for entry in fs::read_dir(from).with_context(|| format!("cannot read {}", from.display()))? {
        let name = entry?.file_name();
        if !OMITTED_FILES.iter().any(|omitted| name == *omitted) {
            // `fs::copy` would preserve the permissions of a read-only registry.
            fs::write(to.join(&name), fs::read(from.join(&name))?)?;
            copies.push(to.join(name));
        }
    }
    Ok(copies)
}

/// Applies [`PATCH_FILE`] to the files in `dir`. The context of every hunk must match exactly.
fn apply_patch(dir: &Path) -> Result<()> {
    let text = fs::read_to_string(PATCH_FILE)?;
    let text = text.strip_prefix("--- a/").context("the Lua patch must start with `--- a/`")?;
    // `diffy` parses the changes to one file at a time.
    for section in text.split("--- a/") {
        let (name, hunks) = section.split_once('\n').context("the Lua patch is truncated")?;
        patch_file(&dir.join(name), hunks).with_context(|| {
            format!("{PATCH_FILE} does not apply to {name} of lua-src; see lua/README.md")
        })?;
    }
    Ok(())
}

fn patch_file(path: &Path, hunks: &str) -> Result<()> {
    let patched = diffy::apply(&fs::read_to_string(path)?, &Patch::from_str(hunks)?)?;
    Ok(fs::write(path, patched)?)
}

fn compile(mut sources: Vec<PathBuf>) -> Result<()> {
    sources.retain(|path| path.extension().is_some_and(|extension| extension == "c"));
    // A fixed order makes the build reproducible.
    sources.sort();
    let mut build = cc::Build::new();
    if env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_some() {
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
