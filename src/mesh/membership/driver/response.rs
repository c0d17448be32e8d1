//! One request to a member, and its response.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::time::timeout;

use crate::{
    connection::{CallError, MemberConnector, MemberInfo, Session, SyncReply, SyncRequest},
    core::{encryption::Keyring, packet::FullState},
};
use outrigger_identity::CertificateInfo;

/// The response of a member.
pub(super) struct PeerResponse {
    pub(super) info: MemberInfo,
    /// Where it has responded; `None` through a server.
    pub(super) address: Option<SocketAddr>,
    /// The service that the member has proved.
    pub(super) service: Option<Arc<str>>,
    /// The certificate with which it has.
    pub(super) certificate: Option<Arc<CertificateInfo>>,
    pub(super) state: Option<FullState>,
    pub(super) bytes: (usize, usize),
}

impl PeerResponse {
    fn on(session: Session, address: SocketAddr, info: MemberInfo, state: Option<FullState>) -> Self {
        Self {
            info,
            address: (!session.is_relayed).then_some(address),
            service: session.service,
            certificate: session.certificate,
            state,
            bytes: session.bytes,
        }
    }
}

/// Sends a request to which the member responds with its description. If it responds that the states differ, they are
/// exchanged with the request `full_state`.
pub(super) async fn call_member(
    connector: &MemberConnector,
    address: SocketAddr,
    request: &SyncRequest,
    full_state: Option<&SyncRequest>,
    keyring: &Keyring,
    time_limit: Duration,
) -> Result<PeerResponse, CallError> {
    let call = async {
        let mut session = connector.connect(address).await?;
        let (info, state) = match (session.request(request, keyring).await?, full_state) {
            (SyncReply::Hello(info), None) | (SyncReply::Same(info), Some(_)) => (info, None),
            (SyncReply::Different(_), Some(full_state)) => {
                match session.request(full_state, keyring).await? {
                    SyncReply::Everything(info, state) => (info, Some(state)),
                    _ => return Err(CallError::Protocol),
                }
            }
            _ => return Err(CallError::Protocol),
        };
        Ok(PeerResponse::on(session, address, info, state))
    };
    timeout(time_limit, call).await.unwrap_or(Err(CallError::TimedOut(time_limit)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_timeout_names_the_limit_that_has_passed() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let connector = MemberConnector::plain("shop");
        let keyring = Keyring::new(crate::GossipKey::parse(&"ab".repeat(32)).unwrap());
        let request = SyncRequest::Keyring(crate::connection::KeyChange::Use(1));
        let (address, limit) = (silent.local_addr().unwrap(), Duration::from_millis(25));
        let result = call_member(&connector, address, &request, None, &keyring, limit).await;
        assert_eq!(result.err().unwrap().to_string(), "timed out after 25ms");
    }
}
