//! What a command can prove with the files of a server: that it has the key of the authority, and who runs it.

use std::path::{Path, PathBuf};

use super::setup::read_configuration;
use outrigger_config::Config;
use outrigger_console::{
    admin::{default_token_file, read_token},
    layout::Layout,
};
use outrigger_identity::{
    Builtin, IdentitySource,
    ca::{Authority, MasterKey},
    operators::Operators,
};
use outrigger_rt::clock;
use outrigger_trust::{Roots, Trust};
use outrigger_types::{OperatorKey, operator::Operator};

/// Signs `message` with the key of the oldest root. `None` unless this user can open an authority in `layout`.
pub fn sign_as_root(layout: &Layout, message: &[u8]) -> Option<Vec<u8>> {
    let config = read_configuration(&layout.file()).ok()?;
    let hosted = builtin(&config)?.authority.as_ref()?;
    let authority = Authority::open(&hosted.dir, &MasterKey::read(&hosted.key_file).ok()?).ok()?;
    let (_, root, _) = authority.decisions(clock::wall()).ok()?.roots.into_iter().next()?;
    authority.sign_message(root, message).ok()
}

/// The active operator whose token the user of this command has, by the record of trust of the server to which `directory`
/// belongs. The token is looked for as by the other commands.
pub(super) fn operator_at_hand(directory: &Path) -> Option<Operator> {
    let directory = std::path::absolute(directory).ok()?;
    let layouts = [Layout::find(None), Layout::below(directory.parent()?)].into_iter();
    let (config, layout) = layouts
        .filter(|layout| directory.starts_with(&layout.state))
        .find_map(|layout| Some((read_configuration(&layout.file()).ok()?, layout)))?;
    let operators = Operators::new(config.admin.access.operator);
    Trust::open(builtin(&config).map(|builtin| &*builtin.dir), Roots::Recorded).inform(operators.clone());
    let named = std::env::var_os("OUTRIGGER_TOKEN_FILE").filter(|file| !file.is_empty()).map(PathBuf::from);
    let operator = |file: &Path| operators.active(OperatorKey::from_token(&read_token(file).ok()?)?);
    match named {
        Some(file) => operator(&file),
        None => {
            default_token_file().into_iter().chain([layout.operator_token()]).find_map(|file| operator(&file))
        }
    }
}

fn builtin(config: &Config) -> Option<&Builtin> {
    match &config.identity.as_ref()?.source {
        IdentitySource::Builtin(builtin) => Some(builtin),
        IdentitySource::Files(_) | IdentitySource::Agent(_) => None,
    }
}
