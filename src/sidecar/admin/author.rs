//! The author of a change, as recorded in the store: an operator, a user of this machine, a client with the token, or the
//! address of a client.

use std::{
    fs::File,
    io::{BufRead as _, BufReader, Read as _},
    net::SocketAddr,
    path::Path,
};

use http::{HeaderMap, Request};

use super::{Problem, caller::Caller, client::Client, context::Context, guard};
use outrigger_net::SockDiag;
use outrigger_store::Store;
use outrigger_types::operator::OPERATOR_AUTHOR;

/// Returns the store with the permissions of the client. For a change, it records the client as the author.
pub(super) async fn store_for<B>(
    context: &Context,
    client: &Client,
    request: &Request<B>,
) -> Result<Option<Store>, Problem> {
    let Some(store) = context.handlers.store.read()? else { return Ok(None) };
    let store = if guard::is_change(request.method()) {
        store.on_behalf_of(&of_change(context, client, request.headers()).await)
    } else {
        store.on_behalf_of("reader")
    };
    Ok(Some(match client.credential.clone() {
        Some(credential) => store.with_token(credential),
        None => store,
    }))
}

/// Who makes a change: `operator/ada` for a verified operator, else the user or the address.
pub(super) async fn of_change(context: &Context, client: &Client, headers: &HeaderMap) -> String {
    let user = user(context, &client.caller, headers).await;
    client.operator().map_or_else(|| user.clone(), |operator| operator.author(&user))
}

/// The user or the address from which a request comes.
pub(super) async fn user(context: &Context, caller: &Caller, headers: &HeaderMap) -> String {
    let sudo_user = headers.get("x-outrigger-user").and_then(|name| name.to_str().ok());
    author(caller, context.auth.requires_token(), sudo_user).await
}

/// The author for `caller`: `user/alice`, `uid/1000` if the user has no name here, `token/10.0.0.5` or
/// `address/10.0.0.5`. Only root, who can become any user, may name the `sudo_user` for whom it acts.
async fn author(caller: &Caller, has_token: bool, sudo_user: Option<&str>) -> String {
    if let Some(uid) = local_uid(caller) {
        let name = match sudo_user.filter(|name| uid == 0 && is_user_name(name)) {
            Some(name) => Some(name.to_owned()),
            // Reads a file, though a small local one.
            None => outrigger_rt::spawn_blocking(move || user_name(Path::new(PASSWD_PATH), uid))
                .await
                .ok()
                .flatten(),
        };
        return name.map_or_else(|| format!("uid/{uid}"), |name| format!("user/{name}"));
    }
    match caller {
        Caller::Unix { .. } => "unix".to_owned(),
        Caller::Member { user, .. } if is_user_name(user) && !user.contains(OPERATOR_AUTHOR) => {
            user.to_string()
        }
        Caller::Member { .. } => "unknown".to_owned(),
        Caller::Tcp { peer, .. } if has_token => format!("token/{}", peer.ip().to_canonical()),
        Caller::Tcp { peer, .. } => format!("address/{}", peer.ip().to_canonical()),
    }
}

/// The user of a client on this machine, according to the kernel.
fn local_uid(caller: &Caller) -> Option<u32> {
    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    match *caller {
        Caller::Unix { uid } => uid,
        Caller::Member { .. } => None,
        Caller::Tcp { peer, local } => SockDiag::new().ok()?.connected_uid(canonical(peer), canonical(local)),
    }
}

fn is_user_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= MAX_NAME && name.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The name of a user from passwd(5). Blocks.
fn user_name(file: &Path, uid: u32) -> Option<String> {
    let lines = BufReader::new(File::open(file).ok()?.take(MAX_PASSWD_BYTES)).lines();
    lines.map_while(Result::ok).find_map(|line| {
        let mut fields = line.split(':');
        let (name, line_uid) = (fields.next()?, fields.nth(1)?);
        (is_user_name(name) && line_uid.parse() == Ok(uid)).then(|| name.to_owned())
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
    use outrigger_testkit::{Need, has_if};

    #[tokio::test]
    async fn a_network_caller_is_identified_by_token_or_address() {
        let from = |peer: &str| Caller::Tcp {
            peer: peer.parse().unwrap(),
            local: "10.0.0.1:15000".parse().unwrap(),
        };
        assert_eq!(author(&from("10.0.0.5:77"), true, None).await, "token/10.0.0.5");
        assert_eq!(author(&from("[::ffff:127.0.0.1]:77"), false, None).await, "address/127.0.0.1");
        assert_eq!(author(&Caller::Unix { uid: None }, false, None).await, "unix");
        // No user has this ID.
        assert_eq!(author(&Caller::Unix { uid: Some(u32::MAX - 7) }, false, None).await, "uid/4294967288");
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

    #[tokio::test]
    async fn only_root_may_name_the_user_for_whom_it_acts() {
        let named = async |uid, name| author(&Caller::Unix { uid: Some(uid) }, false, Some(name)).await;
        assert_eq!(named(0, "alice").await, "user/alice");
        assert_eq!(named(u32::MAX - 7, "alice").await, "uid/4294967288");
        assert!(!named(0, "alice via node/x").await.contains("alice"));
    }

    #[test]
    fn a_client_on_loopback_is_its_user_until_it_closes() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        if has_if(
            Need::SockDiag,
            SockDiag::new().ok().filter(|kernel| kernel.has_listener(local) == Some(true)),
        )
        .is_none()
        {
            return;
        }
        let client = std::net::TcpStream::connect(local).unwrap();
        let caller = Caller::Tcp { peer: client.local_addr().unwrap(), local };
        assert_eq!(local_uid(&caller), outrigger_rt::uid());
        drop(client);
        assert_eq!(local_uid(&caller), None);
    }
}
