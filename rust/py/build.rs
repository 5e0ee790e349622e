//! Records the versions of the compiler and the TLS crates in environment variables, from which
//! `built.rs` reports them to Python. Links the hook that parks daemon threads at exit.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// The crates whose versions benchmark records include, each with the environment variable that
/// carries its version.
const CRATES: [(&str, &str); 3] = [
    ("rustls", "BUILT_RUSTLS"),
    ("aws-lc-rs", "BUILT_AWS_LC_RS"),
    ("aws-lc-sys", "BUILT_AWS_LC_SYS"),
];

fn main() -> Result<(), Box<dyn Error>> {
    if env::var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Err("ztransport is Linux only: on macOS or Windows, use a Linux container".into());
    }
    let path = lock_file(Path::new(&env::var("CARGO_MANIFEST_DIR")?))?;
    let lock = fs::read_to_string(&path)?;
    for (name, variable) in CRATES {
        let version = version_of(&lock, name)
            .ok_or_else(|| format!("{}: {name} is not in it once", path.display()))?;
        println!("cargo::rustc-env={variable}={version}");
    }
    println!("cargo::rustc-env=BUILT_RUSTC={}", compiler()?);
    println!("cargo::rustc-env=BUILT_PROFILE={}", env::var("PROFILE")?);
    let is_guided = env::var("CARGO_ENCODED_RUSTFLAGS")?.contains("profile-use");
    println!(
        "cargo::rustc-env=BUILT_PGO={}",
        if is_guided { "yes" } else { "no" }
    );
    println!("cargo::rerun-if-changed={}", path.display());
    println!("cargo::rerun-if-changed=build.rs");
    link_exit_hook()
}

fn link_exit_hook() -> Result<(), Box<dyn Error>> {
    const SOURCE: &str = "src/runtime/interpreter_exit.c";
    let object = Path::new(&env::var("OUT_DIR")?).join("interpreter_exit.o");
    // With GCC's -flto, the linker leaves the hook undefined. The flag that turns it off must
    // follow the user's CFLAGS, and `cc::Build::flag` would put it before them.
    let mut command = cc::Build::new().try_get_compiler()?.to_command();
    command.args(["-fno-lto", "-c", SOURCE, "-o"]).arg(&object);
    if !command.status()?.success() {
        return Err(format!("the C compiler failed on {SOURCE}").into());
    }
    println!("cargo::rustc-link-arg={}", object.display());
    println!("cargo::rustc-link-arg=-Wl,--wrap=_Unwind_GetLanguageSpecificData");
    println!("cargo::rerun-if-changed={SOURCE}");
    Ok(())
}

/// Finds the workspace's `Cargo.lock`, which Cargo writes before it runs a build script.
fn lock_file(package: &Path) -> Result<PathBuf, String> {
    let found = package.ancestors().map(|folder| folder.join("Cargo.lock"));
    found
        .into_iter()
        .find(|path| path.is_file())
        .ok_or_else(|| format!("no Cargo.lock above {}", package.display()))
}

/// Returns a crate's version from the lock file. Returns `None` if the crate is missing or locked
/// in two versions, since it is then unclear which one is used.
fn version_of<'a>(lock: &'a str, name: &str) -> Option<&'a str> {
    let heading = format!("name = \"{name}\"\nversion = \"");
    let (_, rest) = lock.split_once(&heading)?;
    let only = !rest.contains(&heading);
    only.then(|| rest.split('"').next())?
}

fn compiler() -> Result<String, Box<dyn Error>> {
    let output = Command::new(env::var("RUSTC")?).arg("--version").output()?;
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
