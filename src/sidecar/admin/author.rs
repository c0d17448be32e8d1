//! The author of a change, as recorded in the store: an operator, a user of this machine, a client with the token, or the
//! address of a client.

use std::net::SocketAddr;

use http::{HeaderMap, Request};

use super::{Problem, caller::Caller, client::Client, context::Context, guard};
use outrigger_net::SockDiag;
use outrigger_rt::users;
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
/// `address/10.0.0.5`.
async fn author(caller: &Caller, has_token: bool, sudo_user: Option<&str>) -> String {
    if let Some(uid) = local_uid(caller) {
        let sudo_user = sudo_user.map(str::to_owned);
        let named = outrigger_rt::spawn_blocking(move || users::author(uid, sudo_user.as_deref())).await;
        return named.unwrap_or_else(|_| format!("uid/{uid}"));
    }
    match caller {
        Caller::Unix { .. } => "unix".to_owned(),
        Caller::Member { user, .. } if users::is_name(user) && !user.contains(OPERATOR_AUTHOR) => {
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
