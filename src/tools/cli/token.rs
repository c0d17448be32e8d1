//! `outrigger token`: manages the operator token. The token is created here and stored in a file that the other
//! commands find by default; sidecars only know its public half.

use std::{
    io::{self, ErrorKind},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use data_encoding::HEXLOWER;

use outrigger_console::{
    admin, exit,
    failure::{Failure, context},
    output::{note, print_text},
};
use outrigger_identity::{self as identity};
use outrigger_rt::files::{Existing, write_secret};
use outrigger_types::OperatorKey;

/// Create an operator's token, and show its public key
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "The token stays with you. Its public key is not secret: `outrigger operators add` makes it that of an
\
                  operator. In a mesh that you configure by hand, the first key goes into `admin.operator_token` of all
\
                  sidecars. The other commands find the token file by default, and sign their requests with it if a
\
                  sidecar on the same machine asks for that; for other machines only with --token-file.

\
                  Exit codes: 0 success, 1 cannot read or write the file, 7 the file already exists.\n\n\
                  Examples:\n  \
                  outrigger token new\n  \
                  outrigger token show"
)]
pub(super) enum TokenCommand {
    /// Create a token, and print its public key
    New(FileArgs),
    /// Print the public key of the existing token
    Show(FileArgs),
}

#[derive(clap::Args, Debug)]
pub(super) struct FileArgs {
    /// File with the token. Default: outrigger/token in $XDG_CONFIG_HOME or ~/.config
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

/// Runs the command.
pub(super) fn token(command: &TokenCommand) -> Result<(), Failure> {
    let (TokenCommand::New(FileArgs { token_file }) | TokenCommand::Show(FileArgs { token_file })) = command;
    let path =
        token_file.clone().filter(|file| !file.as_os_str().is_empty()).or_else(admin::default_token_file);
    let file =
        path.ok_or_else(|| Failure::failed("no home directory found; set the file with --token-file"))?;
    let name = file.display();
    let token = match command {
        TokenCommand::New(_) => create_token(&file).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => {
                let hint = "`outrigger token show` prints its public key";
                Failure::new(exit::CONFLICT, format!("{name} already exists; {hint}"))
            }
            _ => Failure::failed(format!("{name}: {error}")),
        })?,
        TokenCommand::Show(_) => admin::read_token(&file).map_err(context(&name))?,
    };
    let key = OperatorKey::from_token(&token)
        .ok_or_else(|| Failure::failed(format!("{name}: not a token created by `outrigger token new`")))?;
    note(format!(
        "the token is in {name}. An admin makes you an operator with\n  outrigger operators add NAME {key}\n\
         For the first operator of a mesh that you configure by hand, put this into the files of all sidecars:"
    ));
    print_text(&format!("admin: {{ operator_token: \"{key}\" }}\n"));
    Ok(())
}

/// Creates a token in a file that only its owner can read.
fn create_token(file: &Path) -> io::Result<String> {
    let token = HEXLOWER.encode(&identity::random_bytes::<32>().map_err(io::Error::other)?);
    if let Some(dir) = file.parent().filter(|dir| !dir.as_os_str().is_empty()) {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    write_secret(file, format!("{token}\n").as_bytes(), Existing::Keep)?;
    Ok(token)
}
