//! Dispatches the subcommands of `ztransport-load`.

use std::io;

use crate::options::{self, Command};
use crate::{drive, generator, null, relaying, serve};

/// Runs `ztransport-load` with this process's arguments.
///
/// # Errors
/// A message for the user, if the arguments are invalid or the command fails.
pub fn command() -> Result<(), String> {
    match options::parse()? {
        Command::About => generator::about(io::stdout()).map_err(error_text),
        Command::Generate => {
            generator::run(io::stdin().lock(), io::stdout().lock()).map_err(error_text)
        }
        Command::Relay(file) => relaying::run(&file),
        Command::Serve(options) => serve::run(&options),
        Command::Null(options) => null::run(&options),
        Command::Drive(options) => drive::run(&options),
    }
}

#[expect(clippy::needless_pass_by_value, reason = "map_err passes it by value")]
fn error_text(error: io::Error) -> String {
    error.to_string()
}
