//! How a machine becomes a member: `outrigger init`, `invite` and `join`, and the same from variables at the start of a
//! container. The side of the server is in `certificates`.

mod capture;
mod contact;
mod disposable;
mod draft;
mod exposure;
mod file;
pub mod history;
mod init;
mod instance;
mod invite;
mod join;
mod machine;
mod new_key;
mod on_server;
mod platform;
mod recovery_key;
mod replication;
mod setup;
mod token;
mod variables;
mod waiting;

use outrigger_types::SERVER_SERVICE;

pub use self::{
    exposure::exposure_warning,
    init::{InitArgs, init},
    invite::{InviteArgs, invite},
    join::{JoinArgs, join},
    new_key::{NewKeyArgs, new_key},
    on_server::sign_as_root,
    replication::{catch_up, confirm_replication, in_step_with_store, revoke_token},
    variables::{configuration_file, configuration_of_new_pod, hold_pod, wait_for_capture},
};
