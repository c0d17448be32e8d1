//! What the linker gets: the settings of the allocator, and for the packages an order that places the functions that
//! every sidecar runs next to each other (ADR 0036).
//!
//! build/pgo/pgo.sh names the file with the order in `OUTRIGGER_TEXT_LIST`. `OUTRIGGER_TEXT_ORDER=off` disables it, for
//! linkers without support for linker scripts.

use std::{
    env,
    fmt::Write as _,
    fs, io,
    path::{Path, PathBuf},
};

const SWITCH: &str = "OUTRIGGER_TEXT_ORDER";
const LIST: &str = "OUTRIGGER_TEXT_LIST";
/// Linkers without support for `SECTIONS`.
const WITHOUT_SCRIPTS: [&str; 3] = ["mold", "wild", "gold"];
/// Flags of rustc that select a linker.
const NAMING: [&str; 3] = ["fuse-ld=", "ld-path=", "linker="];

fn main() -> io::Result<()> {
    #[cfg(feature = "jemalloc")]
    link_allocator_settings();
    link_debug_build_at_a_fixed_address();
    println!("cargo::rerun-if-env-changed={SWITCH}");
    let target = env::var("TARGET").unwrap_or_default().to_uppercase().replace(['-', '.'], "_");
    println!("cargo::rerun-if-env-changed=CARGO_TARGET_{target}_LINKER");
    println!("cargo::rerun-if-env-changed={LIST}");
    let Ok(order) = env::var(LIST) else { return Ok(()) };
    if env::var(SWITCH).is_ok_and(|value| value == "off") {
        return Ok(());
    }
    if let Some(linker) = linker_without_scripts() {
        println!(
            "cargo::warning={linker} does not support linker scripts; the sidecar will need some MB more memory (ADR 0036)"
        );
        return Ok(());
    }
    println!("cargo::rerun-if-changed={order}");
    let script = write_script(&fs::read_to_string(order)?)?;
    // One argument without -Wl, so that both compilers and linkers accept it, and the path may contain a comma.
    println!("cargo::rustc-link-arg-bins=-T{}", script.display());
    Ok(())
}

/// Not by a variable in `.cargo/config.toml`, which `cargo install --git` does not read.
#[cfg(feature = "jemalloc")]
fn link_allocator_settings() {
    const SETTINGS: &str = "build/link/allocator.c";
    println!("cargo::rerun-if-changed={SETTINGS}");
    for object in cc::Build::new().file(SETTINGS).compile_intermediates() {
        println!("cargo::rustc-link-arg-bins={}", object.display());
    }
}

/// The loader would otherwise adjust 400,000 addresses at each start, and the tests start the binary thousands of times.
fn link_debug_build_at_a_fixed_address() {
    if profile_dir().is_some_and(|dir| dir == "debug")
        && env::var("TARGET").is_ok_and(|target| target.ends_with("-linux-gnu"))
    {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}

/// Returns the name of the profile. Cargo tells build scripts only `debug` or `release`, but OUT_DIR is
/// `<profile>/build/<package>/out`.
fn profile_dir() -> Option<std::ffi::OsString> {
    let out = PathBuf::from(env::var_os("OUT_DIR")?);
    Some(out.ancestors().nth(3)?.file_name()?.to_owned())
}

/// Returns the configured linker if it is one of [`WITHOUT_SCRIPTS`]. If it is configured in another way, its error
/// message shows the first line of the script.
fn linker_without_scripts() -> Option<&'static str> {
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let named =
        flags.split('\u{1f}').flat_map(|flag| NAMING.iter().filter_map(|naming| flag.split_once(naming)));
    let mut linkers: Vec<String> = named.map(|(_, linker)| linker.to_owned()).collect();
    linkers.extend(env::var("RUSTC_LINKER"));
    let is_asked_for = |without: &&&str| {
        linkers.iter().any(|linker| {
            Path::new(linker).file_name().is_some_and(|name| name.to_string_lossy().contains(**without))
        })
    };
    WITHOUT_SCRIPTS.iter().find(is_asked_for).copied()
}

/// Returns the script, which adds one section to the linker's default layout for the functions in the order.
fn write_script(order: &str) -> io::Result<PathBuf> {
    let mut script = format!("SECTIONS {{ /* No linker scripts? Set {SWITCH}=off */ .text.ordered : {{\n");
    for name in order.lines() {
        // Functions marked as cold have a different section name.
        let _ = writeln!(script, "*(.text.{name} .text.unlikely.{name})");
    }
    script += "} } INSERT BEFORE .text;\n";
    let path = Path::new(&env::var("OUT_DIR").map_err(io::Error::other)?).join("text.ld");
    fs::write(&path, script)?;
    Ok(path)
}
