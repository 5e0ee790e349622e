//! The benchmark's load generator and its helper servers.
//!
//! - `generate` runs the measurement windows that standard input specifies.
//! - `relay FILE` runs the TCP relay that the JSON file configures.
//! - `about` prints the build profile and the idle strategy.
//! - `serve` is an echo server, and `drive` its client, which prints one JSON line.
//! - `null` is an echo server without the engine, which shows the generator's own limit.
#![forbid(unsafe_code)]

fn main() {
    if let Err(text) = ztransport_load::command() {
        eprintln!("ztransport-load: {text}");
        std::process::exit(2);
    }
}
