//! The author of a change, as recorded in the store: a user of this machine, a client with the token, or the address of
//! a client.

use std::{
    fs::File,
    io::{BufRead as _, BufReader, Read as _},
    path::Path,
};

use http::Request;

use super::{caller::Caller, context::Context, guard};
use outrigger_store::Store;

/// Returns the store with the permissions of the client. For a change, it records the client as the author.
pub(super) async fn store_for<B>(context: &Context, caller: &Caller, request: &Request<B>) -> Option<Store> {
    let store = context.backend.store()?;
    let store = if guard::is_change(request.method()) {
        store.on_behalf_of(&author(caller, context.auth.requires_token()).await)
    } else {
        store.on_behalf_of("reader")
    };
    Some(match context.auth.operator_token(request.headers()) {
        Some(token) => store.with_token(token),
        None => store,
    })
}

/// The author for `caller`: `user/alice`, `uid/1000` if the user has no name here, `token/10.0.0.5` or
/// `address/127.0.0.1`.
async fn author(caller: &Caller, has_token: bool) -> String {
    match caller {
        Caller::Unix { uid: Some(uid) } => {
            let uid = *uid;
            // Reads a file, though a small local one.
            let name = outrigger_rt::spawn_blocking(move || user_name(Path::new(PASSWD_PATH), uid)).await;
            name.ok().flatten().map_or_else(|| format!("uid/{uid}"), |name| format!("user/{name}"))
        }
        Caller::Unix { uid: None } => "unix".to_owned(),
        Caller::Tcp { peer, .. } if has_token => format!("token/{}", peer.ip().to_canonical()),
        Caller::Tcp { peer, .. } => format!("address/{}", peer.ip().to_canonical()),
    }
}

/// The name of a user from passwd(5). Blocks.
fn user_name(file: &Path, uid: u32) -> Option<String> {
    let lines = BufReader::new(File::open(file).ok()?.take(MAX_PASSWD_BYTES)).lines();
    lines.map_while(Result::ok).find_map(|line| {
        let mut fields = line.split(':');
        let (name, line_uid) = (fields.next()?, fields.nth(1)?);
        let is_valid_name =
            !name.is_empty() && name.len() <= MAX_NAME && name.bytes().all(|byte| byte.is_ascii_graphic());
        (is_valid_name && line_uid.parse() == Ok(uid)).then(|| name.to_owned())
    })
}

const PASSWD_PATH: &str = "/etc/passwd";
/// Most bytes that are read of the file.
const MAX_PASSWD_BYTES: u64 = 1 << 20;
/// Longest user name.
const MAX_NAME: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_network_caller_is_identified_by_token_or_address() {
        let from = |peer: &str| Caller::Tcp {
            peer: peer.parse().unwrap(),
            local: "10.0.0.1:15000".parse().unwrap(),
        };
        assert_eq!(author(&from("10.0.0.5:77"), true).await, "token/10.0.0.5");
        assert_eq!(author(&from("[::ffff:127.0.0.1]:77"), false).await, "address/127.0.0.1");
        assert_eq!(author(&Caller::Unix { uid: None }, false).await, "unix");
        // No user has this ID.
        assert_eq!(author(&Caller::Unix { uid: Some(u32::MAX - 7) }, false).await, "uid/4294967288");
    }

    #[test]
    fn a_uid_resolves_to_its_name_in_the_passwd_file() {
        let folder = std::env::temp_dir().join(format!("outrigger-users-{}", std::process::id()));
        let text = "root:x:0:0:root:/root:/bin/sh\n\n:x:7::\nodd name:x:8:8:::\nalice:x:1000:1000:,,,:/home/alice:/bin/sh\n";
        std::fs::write(&folder, text).unwrap();
        let names = [0, 7, 8, 1000, 1001].map(|uid| user_name(&folder, uid));
        std::fs::remove_file(&folder).unwrap();
        assert_eq!(names.map(Option::unwrap_or_default), ["root", "", "", "alice", ""]);
        assert_eq!(user_name(&folder, 0), None);
    }
}
