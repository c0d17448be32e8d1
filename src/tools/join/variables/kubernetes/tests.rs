//! Pods and servers start against a real authority on loopback, with a store in memory and a scripted reviewer.

use std::{
    net::TcpListener,
    path::PathBuf,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{runtime::Runtime, sync::watch, task::JoinSet};

use super::{contact::Obstacle, *};
use crate::setup::read_configuration;
use outrigger_certificates::{PodIdentity, ReviewError, Started, TokenReviewer};
use outrigger_config::Config;
use outrigger_identity::{
    PemFiles,
    ca::{CertificateSpec, Reason},
};
use outrigger_membership::{AppProtocol, Facts, Health, Membership};
use outrigger_process::{
    records::SharedView,
    state::{Process, ProcessState},
};
use outrigger_rt::{Drain, Spawner, Tasks};
use outrigger_store::{MemoryStore, Store};
use outrigger_telemetry::metrics::Registry;
use outrigger_types::Live;

const PATIENCE: Duration = Duration::from_secs(20);

/// Accepts `NAMESPACE/ACCOUNT/POD`, and counts its calls.
#[derive(Default)]
struct Reviewer(AtomicU32);

impl TokenReviewer for Reviewer {
    fn review<'a>(
        &'a self,
        token: &'a str,
    ) -> Pin<Box<dyn Future<Output = Result<PodIdentity, ReviewError>> + Send + 'a>> {
        self.0.fetch_add(1, Relaxed);
        Box::pin(std::future::ready(match token.split('/').collect::<Vec<_>>()[..] {
            [namespace, account, pod] => {
                Ok(PodIdentity { namespace: namespace.into(), account: account.into(), pod: pod.into() })
            }
            ["away"] => Err(ReviewError::Unavailable("connection refused".into())),
            _ => Err(ReviewError::Rejected("its pod is gone".into())),
        }))
    }
}

/// The files of all pods, and the first server once it runs.
struct Cluster {
    dir: PathBuf,
    address: SocketAddr,
    reviewer: Arc<Reviewer>,
    running: Option<(Process, watch::Sender<Facts>)>,
    runtime: Runtime,
}

impl Cluster {
    fn empty() -> Self {
        let address = outrigger_testkit::free_address();
        // Two tests may have the same port at different addresses.
        let name = format!("outrigger-pods-{}-{}-{}", std::process::id(), address.ip(), address.port());
        let dir = std::env::temp_dir().join(name);
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        Self { dir, address, reviewer: Arc::default(), running: None, runtime }
    }

    fn running() -> Self {
        let mut cluster = Self::empty();
        let first = cluster.server("outrigger-0", &[]).machine;
        let service = Some("outrigger.mesh".to_owned());
        found(
            &InitArgs { service, machine: first, trust_domain: TrustDomain::default(), recovery_key: None },
            Origin::Variables,
        )
        .unwrap();
        cluster.start();
        cluster
    }

    fn start(&mut self) {
        let config = self.config("outrigger-0");
        self.running = Some(self.runtime.block_on(async {
            let (mut process, started) = start_certificates(&config).await;
            let mut params = config.mesh.clone().unwrap();
            (params.bind, params.advertise, params.join) =
                (SocketAddr::new(self.address.ip(), 0), None, Vec::new());
            let lookup = Arc::new(|_| Box::pin(async { Ok(Vec::new()) }) as _);
            let membership = Membership::bind(params, None, None, &process.registry, lookup).await.unwrap();
            let (members, mut view, (facts, receiver)) =
                (membership.handle(), membership.view(), watch::channel(facts()));
            process.tasks.spawn("membership", membership.run(receiver, process.drain.watch()));
            view.wait_for(|view| !view.members.is_empty()).await.unwrap();
            let (store, reviewer) =
                (Store::Memory(MemoryStore::new("node/test")), Arc::clone(&self.reviewer));
            started.authority.unwrap().start(Some(&store), Some(members), Some(reviewer), &mut process);
            (process, facts)
        }));
    }

    /// A pod with `token`, and with the roots if there are any. `more` overrides its variables.
    fn pod(&self, name: &str, token: &str, more: &[(&str, &str)]) -> Result<Pod, Failure> {
        let volume = self.dir.join(format!("{name}.volume"));
        fs::create_dir_all(&volume).unwrap();
        fs::write(volume.join("token"), token).unwrap();
        drop(fs::copy(self.dir.join("outrigger-0/ca/bundle.pem"), volume.join("roots.pem")));
        let machine = Machine {
            app: None,
            address: Some(self.address.ip().to_string().parse().unwrap()),
            node: None,
            dir: Some(self.dir.join(name)),
            instance: None,
            port_offset: Some(self.address.port() - ServerAddress::DEFAULT_PORT),
            tags: Vec::new(),
            restrict_admin: true,
            is_starting: false,
            has_watch: false,
            ssh_ports: [].into(),
            capture: false,
            keep_port_open: false,
            pod: None,
        };
        let join = self.address.to_string();
        let usual = [
            (KIND, "pod"),
            ("OUTRIGGER_POD", name),
            ("OUTRIGGER_NAMESPACE", "prod"),
            ("OUTRIGGER_JOIN", &join),
        ];
        let variables =
            |name: &str| more.iter().chain(&usual).find(|one| one.0 == name).map(|one| one.1.to_owned());
        Pod::new(machine, PodVolume(volume), &variables)
    }

    fn server(&self, name: &str, more: &[(&str, &str)]) -> Pod {
        self.pod(name, &format!("mesh/outrigger/{name}"), &[more, &SERVER].concat()).unwrap()
    }

    fn config(&self, name: &str) -> Config {
        read_configuration(&self.dir.join(name).join("outrigger.yaml")).unwrap()
    }

    fn authority(&self, name: &str) -> Authority {
        let dir = self.dir.join(name);
        Authority::open(&dir.join("ca"), &MasterKey::read(&dir.join(AUTHORITY_KEY)).unwrap()).unwrap()
    }

    fn waits(&self, pod: &Pod) -> String {
        match self.runtime.block_on(pod.attempt(PATIENCE, 0)).err() {
            Some(Obstacle::Passing(why)) => why,
            other => panic!("{other:?}"),
        }
    }

    fn reviews(&self) -> u32 {
        self.reviewer.0.load(Relaxed)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.dir));
    }
}

const SERVER: [(&str, &str); 3] =
    [(KIND, "server"), ("OUTRIGGER_NAMESPACE", "mesh"), ("OUTRIGGER_ACCOUNT", "outrigger")];

async fn start_certificates(config: &Config) -> (Process, Started) {
    let drain = Drain::default();
    let state = Arc::new(ProcessState::new(
        Arc::new(config.clone()),
        String::new(),
        SharedView::default(),
        drain.watch(),
    ));
    let mut process = Process {
        state,
        registry: Registry::new(100, 1),
        drain,
        tasks: Tasks::default(),
        mesh_thread: Spawner::current(),
    };
    let waiting = Live::new(Arc::default());
    let starting = outrigger_certificates::start(
        config.identity.as_ref().unwrap(),
        config.mesh.as_ref(),
        &waiting,
        &mut process,
    );
    let started = tokio::time::timeout(PATIENCE, Box::pin(starting)).await.unwrap().unwrap();
    (process, started)
}

fn facts() -> Facts {
    Facts {
        node: "outrigger-0.mesh".into(),
        service: "outrigger.mesh".into(),
        endpoint: None,
        speaks: AppProtocol::Auto,
        secured: false,
        weight: 1,
        tags: outrigger_types::Tags::default(),
        health: Health::Unchecked,
        is_draining: false,
        load: 0,
        version: "test".into(),
        store: None,
        keys: Vec::new(),
    }
}

fn eventually<T>(mut check: impl FnMut() -> Option<T>) -> T {
    let deadline = clock::now().after(PATIENCE);
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(clock::now() < deadline, "the condition was not met in time");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_pod_gets_the_names_of_its_token_and_restarts_without_the_servers() {
    let cluster = Cluster::running();
    let claims = [("OUTRIGGER_ADMIN", "unix:/var/lib/outrigger/admin.sock"), ("OUTRIGGER_POD", "other")];
    cluster.pod("a", "shop/web/db-0", &claims).unwrap().prepare().unwrap();
    let (config, server) = (cluster.config("a"), cluster.config("outrigger-0"));
    assert_eq!((&*config.directory.local.name, &**config.node()), ("web.shop", "db-0.shop"));
    assert_eq!(config.admin.address.to_string(), claims[0].1);
    assert!(config.listeners.transparent && config.kubernetes.is_none());
    assert!(config.mesh.unwrap().key == server.mesh.unwrap().key);
    assert_eq!(config.admin.access.operator, server.admin.access.operator);
    assert!(!cluster.dir.join("a").join(AUTHORITY_KEY).exists());
    cluster.pod("a", "deleted", &[("OUTRIGGER_MTLS", "permissive")]).unwrap().prepare().unwrap();
    assert_eq!(cluster.reviews(), 1);
    assert_ne!(cluster.config("a").listeners.mtls.mode, config.listeners.mtls.mode);
}

#[test]
fn a_pod_that_returns_under_its_name_joins_and_each_certificate_can_be_revoked() {
    let cluster = Cluster::running();
    for dir in ["first", "second"] {
        cluster.pod(dir, "shop/web/db-0", &[]).unwrap().prepare().unwrap();
        assert_eq!(&**cluster.config(dir).node(), "db-0.shop");
    }
    let authority = cluster.authority("outrigger-0");
    let leaves = eventually(|| {
        let mut leaves = authority.status(clock::wall()).unwrap().leaves;
        leaves.retain(|leaf| leaf.identity.service() == Some("web.shop"));
        (leaves.len() == 2).then_some(leaves)
    });
    authority.revoke(leaves[0].serial, Reason::Unspecified, clock::wall()).unwrap();
}

#[test]
fn an_expired_certificate_is_replaced_at_a_restart_and_in_a_running_sidecar() {
    let cluster = Cluster::running();
    let pod = cluster.pod("a", "shop/web/a", &[]).unwrap();
    pod.prepare().unwrap();
    let (dir, config) = (CertificateDir::new(&cluster.dir.join("a").join(IDENTITY)), cluster.config("a"));
    let spec = CertificateSpec { identity: config.identity.clone().unwrap().own, node: None, ttl: None };
    let old = cluster
        .authority("outrigger-0")
        .issue(&spec, clock::wall() - Duration::from_secs(25 * 3600))
        .unwrap();
    let (chain, key) = (old.signed.certificate.into_bytes(), old.key.reveal().into());
    let expired = PemFiles { chain, key, ..dir.read().unwrap().unwrap() };
    dir.write(&expired).unwrap();
    pod.prepare().unwrap();
    assert!(cluster.reviews() == 2 && dir.read().unwrap().unwrap().chain != expired.chain);
    dir.write(&expired).unwrap();
    cluster.runtime.block_on(async { drop(start_certificates(&config).await) });
    assert!(cluster.reviews() == 3 && dir.read().unwrap().unwrap().chain != expired.chain);
}

#[test]
fn a_rejected_token_and_the_wrong_account_get_nothing_but_the_reason() {
    let cluster = Cluster::running();
    for (token, variables, reason) in [
        ("deleted", &[][..], "rejected: its pod is gone"),
        ("mesh/outrigger/a", &[], "mesh/outrigger is only for servers"),
        ("prod/outrigger/outrigger-1", &SERVER, "prod/outrigger is not that of the servers"),
        ("mesh/web/outrigger-1", &SERVER, "mesh/web is not that of the servers"),
    ] {
        let failure = cluster.pod("a", token, variables).unwrap().prepare().unwrap_err();
        assert!(failure.code == exit::DENIED && failure.text.contains(reason), "{failure:?}");
        assert!(!cluster.dir.join("a").exists());
    }
}

#[test]
fn a_pod_waits_for_the_api_server_and_the_roots_and_shows_its_token_to_no_other_mesh() {
    let (cluster, other) = (Cluster::running(), Cluster::running());
    let pod = cluster.pod("a", "away", &[]).unwrap();
    assert!(cluster.waits(&pod).contains("the API server cannot review the token: connection refused"));
    fs::write(pod.volume.0.join("token"), "shop/web/a").unwrap();
    let roots = pod.volume.0.join("roots.pem");
    fs::remove_file(&roots).unwrap();
    assert!(cluster.waits(&pod).contains("there is no "));
    fs::copy(other.dir.join("outrigger-0/ca/bundle.pem"), &roots).unwrap();
    assert!(cluster.waits(&pod).contains("the token was not sent"));
    assert_eq!(cluster.reviews(), 1);
    fs::copy(cluster.dir.join("outrigger-0/ca/bundle.pem"), &roots).unwrap();
    pod.prepare().unwrap();
}

#[test]
fn one_address_causes_one_review_a_second_after_a_burst() {
    let cluster = Cluster::running();
    let (pod, began) = (cluster.pod("a", "deleted", &[]).unwrap(), clock::now());
    for _ in 0..60 {
        assert!(cluster.runtime.block_on(pod.attempt(PATIENCE, 0)).is_err());
    }
    let allowed = 11 + clock::now().since(began).as_secs();
    assert!((10..=allowed).contains(&cluster.reviews().into()), "{}", cluster.reviews());
}

#[test]
fn pods_that_ask_at_once_each_get_their_own_certificate() {
    let cluster = Cluster::running();
    let mut asking = JoinSet::new();
    for number in 0..8 {
        let pod = cluster.pod(&format!("p{number}"), &format!("shop/a{number}/p"), &[]).unwrap();
        let joining = async move {
            let Ok(Outcome::Joined(answer)) = pod.attempt(PATIENCE, 0).await else {
                panic!("pod {number} has not joined")
            };
            let domain = TrustDomain::default();
            let own = domain.service(&format!("a{number}.shop")).unwrap();
            Material::read(&answer.identity, &domain, &own, clock::wall()).unwrap();
        };
        asking.spawn_on(joining, cluster.runtime.handle());
    }
    cluster.runtime.block_on(asking.join_all());
}

#[test]
fn the_first_server_founds_a_mesh_but_starts_no_store_once_there_was_one() {
    let mut cluster = Cluster::empty();
    let start = |cluster: &Cluster| {
        cluster.server("outrigger-0", &[]).prepare().unwrap();
        let config = cluster.config("outrigger-0");
        assert_eq!((&*config.directory.local.name, &**config.node()), ("outrigger.mesh", "outrigger-0.mesh"));
        config.store.unwrap().bootstrap_expect
    };
    assert_eq!((start(&cluster), start(&cluster)), (1, 1));
    cluster.start();
    let authority = cluster.authority("outrigger-0");
    eventually(|| authority.replica_note().filter(|note| !note.stored.is_empty()));
    // As the kubelet does for `fsGroup`.
    fs::set_permissions(cluster.dir.join("outrigger-0").join(AUTHORITY_KEY), Permissions::from_mode(0o660))
        .unwrap();
    assert_eq!(start(&cluster), 0);
}

#[test]
fn a_later_server_gets_the_authority_and_has_only_the_name_as_its_seed() {
    let cluster = Cluster::running();
    cluster.server("outrigger-1", &[]).prepare().unwrap();
    // With state, it asks nobody.
    cluster.server("outrigger-1", &[("OUTRIGGER_JOIN", "servers.invalid")]).prepare().unwrap();
    assert_eq!(
        cluster.authority("outrigger-1").bundle().unwrap(),
        cluster.authority("outrigger-0").bundle().unwrap()
    );
    let config = cluster.config("outrigger-1");
    assert_eq!(
        (config.store.unwrap().bootstrap_expect, config.kubernetes),
        (0, cluster.config("outrigger-0").kubernetes)
    );
    let seeds: Vec<_> = config.mesh.unwrap().join.iter().map(ToString::to_string).collect();
    assert_eq!(seeds, ["servers.invalid:7946"]);
}

#[test]
fn no_mesh_is_founded_by_a_later_server_or_beside_roots_or_another_server() {
    let cluster = Cluster::empty();
    assert!(cluster.waits(&cluster.server("outrigger-10", &[])).contains("once the first has founded"));
    let other = TcpListener::bind((cluster.address.ip(), 0)).unwrap();
    let other = other.local_addr().unwrap().to_string();
    let first = |join: &str| cluster.server("outrigger-0", &[("OUTRIGGER_JOIN", join)]);
    assert!(cluster.waits(&first(&other)).contains("does not lead to this server"));
    assert!(
        cluster.waits(&first(&format!("{},{other}", cluster.address))).contains("runs, and will write it")
    );
    let alone = cluster.server("outrigger-0", &[]);
    assert!(matches!(cluster.runtime.block_on(alone.attempt(PATIENCE, 0)), Ok(Outcome::NoMesh)));
    let roots = alone.volume.0.join("roots.pem");
    fs::write(&roots, "").unwrap();
    assert!(cluster.waits(&alone).contains("has no certificates"));
    fs::write(&roots, Cluster::running().authority("outrigger-0").bundle().unwrap()).unwrap();
    assert!(cluster.waits(&alone).contains("`kubectl -n mesh delete configmap outrigger-roots`"));
}

#[test]
fn a_pod_takes_its_version_from_the_first_label_that_it_has() {
    let cluster = Cluster::running();
    let [short, long] = [(VERSION_LABELS[0], "v2"), (VERSION_LABELS[1], "1.10")];
    for (labels, version) in [(&[long, short][..], Some("v2")), (&[long], Some("1.10")), (&[], None)] {
        cluster.pod("a", "shop/web/web-0", labels).unwrap().prepare().unwrap();
        assert_eq!(cluster.config("a").directory.local.tags.version(), version);
    }
}

#[test]
fn a_wrong_variable_is_named() {
    let cluster = Cluster::empty();
    for (variable, value, named) in [
        ("OUTRIGGER_MTLS", "disabled", "OUTRIGGER_MTLS"),
        ("OUTRIGGER_ADMIN", "unix:a.sock", "OUTRIGGER_ADMIN"),
        (KIND, "true", KIND),
        (KIND, "server", "OUTRIGGER_ACCOUNT"),
    ] {
        let failure = cluster.pod("a", "", &[(variable, value)]).err().unwrap();
        assert!(failure.code == exit::USAGE && failure.text.contains(named), "{failure:?}");
    }
}

#[test]
fn a_pod_moves_its_gossip_and_its_store_but_not_those_of_the_servers() {
    let cluster = Cluster::running();
    let pod = cluster.pod("loki-0", "prod/loki/loki-0", &[("OUTRIGGER_MESH_PORT", "15007")]).unwrap();
    pod.prepare().unwrap();
    let text = fs::read_to_string(cluster.dir.join("loki-0/outrigger.yaml")).unwrap();
    for (key, port) in
        [("bind: ", 15007), ("advertise: ", 15007), ("bind: ", 15008), ("join: [", GOSSIP_PORT)]
    {
        let expected = format!("{key}\"{}\"", SocketAddr::new(cluster.address.ip(), pod.machine.port(port)));
        assert!(text.contains(&expected), "{expected} in {text}");
    }
}
