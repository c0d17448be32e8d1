//! `outrigger ca token`: creates, lists and removes join tokens.

use std::time::Duration;

use serde::Serialize;

use super::{CaLocation, exit, identity};
use outrigger_api::Document;
use outrigger_console::{
    failure::Failure,
    output::{Output, note},
    secrets::SecretOutput,
};
use outrigger_identity::ca::{Token, TokenId};
use outrigger_rt::{self as rt};
use outrigger_store::events::Action;

#[derive(clap::Subcommand, Debug)]
pub(crate) enum TokenCommand {
    /// Create a join token and print it or write it to a file; it cannot be shown again
    Create {
        #[command(flatten)]
        place: CaLocation,
        /// Name of the service that may join
        service: String,
        /// Lifetime of the token
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
        ttl: Duration,
        #[command(flatten)]
        out: SecretOutput,
    },
    /// List the join tokens
    Ls {
        #[command(flatten)]
        place: CaLocation,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Remove a join token
    Rm {
        #[command(flatten)]
        place: CaLocation,
        /// ID of the token (its second part), as shown by `ca token ls`
        id: TokenId,
    },
}

pub(super) fn token(command: &TokenCommand) -> Result<String, Failure> {
    match command {
        TokenCommand::Create { place, service, ttl, out } => place.in_step(|authority| {
            let identity = identity(authority, service)?;
            out.check()?;
            let (bearer, token) = authority.create_token(&identity, *ttl, rt::clock::wall())?;
            let printed = out.write(&bearer.reveal()).inspect_err(|_| {
                // The token is lost, so it is removed. The first error is reported.
                let _ = authority.remove_token(token.id, rt::clock::wall());
            })?;
            let Token { id, identity, expires_at, .. } = token;
            let terms = format!("one certificate of `{service}`, until {expires_at}");
            outrigger_join::history::record(authority, Action::Added, &format!("invitations/{id}"), &terms);
            let destination = out.location_suffix();
            note(format!(
                "token {id} for one certificate of {identity}, valid until {expires_at}{destination}"
            ));
            Ok(printed)
        }),
        TokenCommand::Ls { place, output } => {
            place.in_step(|authority| Ok(list(&authority.token_states(rt::clock::wall())?, *output)))
        }
        TokenCommand::Rm { place, id } => {
            if outrigger_join::revoke_token(&place.open()?, *id)? {
                return Ok(format!("removed {id}\n"));
            }
            Err(Failure::new(exit::NOT_FOUND, format!("no such token: {id}")))
        }
    }
}

/// Output of `ca token ls -o json`.
#[derive(Serialize)]
struct JoinTokenList {
    items: Vec<JoinToken>,
}

impl Document for JoinTokenList {
    const KIND: Option<&'static str> = Some("JoinTokenList");
}

#[derive(Serialize)]
struct JoinToken {
    id: String,
    identity: String,
    state: &'static str,
    created_at: String,
    expires_at: String,
    used_at: Option<String>,
}

fn list(tokens: &[(&'static str, Token)], output: Output) -> String {
    let item = |(state, token): &(&'static str, Token)| JoinToken {
        id: token.id.to_string(),
        identity: token.identity.as_str().to_owned(),
        state,
        created_at: token.created_at.to_string(),
        expires_at: token.expires_at.to_string(),
        used_at: token.spent_at.map(|at| at.to_string()),
    };
    let line = |(state, token): &(&str, Token)| {
        format!("{} {state:<7} {} until {}\n", token.id, token.identity, token.expires_at)
    };
    let document = JoinTokenList { items: tokens.iter().map(item).collect() }.to_json();
    output.format(&document, |_| tokens.iter().map(line).collect())
}
