//! What a new member gets besides its certificate: the keys, seeds and settings of this sidecar's mesh.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use outrigger_authority::{
    NotAdmitted,
    joining::{AuthorityParts, Explanation, Role, Settings, Welcome},
};
use outrigger_config::{Config, common_settings};
use outrigger_identity::ca::Signed;
use outrigger_membership::{GossipKey, GossipKeyId, Handle, MemberState, MembershipView, stored_keys};
use outrigger_store::{Backend, EmbeddedStore};
use outrigger_types::error_chain;

/// The mesh as this sidecar knows it.
pub(super) struct MeshParts {
    config: Arc<Config>,
    view: Arc<MembershipView>,
    keys: Vec<GossipKey>,
}

impl MeshParts {
    pub(super) async fn collect(config: Arc<Config>, members: Option<&Handle>) -> Result<Self, NotAdmitted> {
        let unsupported = |error: &str, hint: &str| {
            NotAdmitted::Unsupported(Explanation { error: error.to_owned(), hint: hint.to_owned() })
        };
        let has_etcd = config.store.as_ref().is_some_and(|store| matches!(store.backend, Backend::Etcd(_)));
        let (Some(mesh), Some(members), false) = (config.mesh.clone(), members, has_etcd) else {
            let hint = "write the file by hand, with the token in `mtls.ca.token_file`";
            return Err(unsupported("the server has no `mesh`, or keeps its store in etcd", hint));
        };
        let reading =
            outrigger_rt::spawn_blocking(move || mesh.data_dir.as_deref().map(stored_keys).transpose());
        let stored = reading.await.map_err(|error| NotAdmitted::Later(error.to_string()))?;
        let stored = stored.map_err(|error| NotAdmitted::Later(error_chain(&error)))?;
        let keys = stored.flatten().unwrap_or_else(|| vec![mesh.key]);
        if members
            .keys()
            .iter()
            .any(|used| used.is_primary && keys.iter().all(|key| GossipKeyId::of(key) != used.id))
        {
            let hint = "put the current key into its `mesh.gossip_key`, set `mesh.data_dir`, and restart it";
            return Err(unsupported("the server has not stored the current gossip key", hint));
        }
        let view = members.view();
        if seeds(&view, None).is_empty() {
            return Err(NotAdmitted::Later("the server is starting".to_owned()));
        }
        Ok(Self { config, view, keys })
    }

    /// With `authority`, the new member becomes a server. `store` is that of a replicated authority.
    pub(super) fn welcome(
        &self,
        signed: &Signed,
        servers: &[SocketAddr],
        authority: Option<AuthorityParts>,
        store: Option<&EmbeddedStore>,
        trust: Vec<outrigger_trust::Signed>,
    ) -> Welcome {
        let Self { config, view, keys } = self;
        let Signed { leaf, certificate, bundle, crl } = signed.clone();
        let role = match (&config.store, &authority) {
            (None, _) => Role::WithoutStore,
            (Some(_), None) => Role::Client,
            (Some(_), Some(_)) => Role::Server,
        };
        let mut common = common_settings(config);
        if role != Role::Server {
            common.retain(|pointer, _| !pointer.starts_with("/store/") || pointer == "/store/keyspaces");
        }
        let settings = Settings {
            service: leaf.identity.service().unwrap_or_default().to_owned(),
            node: leaf.node.map(|node| node.to_string()).unwrap_or_default(),
            trust_domain: leaf.identity.trust_domain().to_owned(),
            seeds: seeds(view, store),
            servers: servers.iter().map(ToString::to_string).collect(),
            operator_key: config.admin.access.operator.map(|key| key.to_string()),
            role,
            encrypts_store: role == Role::Server
                && config.store.as_ref().is_some_and(|store| !store.keys.keys.is_empty()),
            common,
            tags: BTreeMap::new(),
        };
        let gossip_keys = keys.iter().map(|key| key.expose().to_owned()).collect();
        let server_services = store.and_then(|store| store.server_services().list().borrow().clone());
        Welcome { certificate, bundle, crl, gossip_keys, settings, authority, server_services, trust }
    }
}

/// This sidecar, then other servers of the store.
fn seeds(view: &MembershipView, store: Option<&EmbeddedStore>) -> Vec<String> {
    let (own, others): (Vec<_>, Vec<_>) = view.members.iter().partition(|member| view.own == Some(member.id));
    let servers = others.into_iter().filter(|member| {
        let is_server =
            member.facts.as_ref().and_then(|facts| facts.store).is_some_and(|role| role.is_server);
        let is_believed = store.is_none_or(|store| store.is_server(member.id.0));
        is_server && is_believed && member.is_identified && member.state == MemberState::Alive
    });
    own.into_iter().chain(servers).take(MAX_SEEDS).map(|member| member.address.to_string()).collect()
}

/// As many as vote.
const MAX_SEEDS: usize = 5;
