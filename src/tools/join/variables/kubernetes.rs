//! The start in Kubernetes, as a sidecar or as a server: reads the variables, uses the state that is there or gets it, and
//! writes the configuration.

mod api_server;
mod capture;
mod contact;
#[cfg(test)]
mod tests;

use std::{
    fmt::Display,
    fs::{self, Permissions},
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    str::FromStr,
};

use self::{api_server::ApiServer, contact::Outcome};
use super::{rewrite, saved};
use crate::{
    file::{AUTHORITY_KEY, GOSSIP_KEY, GOSSIP_PORT, IDENTITY, MESH},
    init::{InitArgs, found},
    join::{Answer, install, parse_servers, write_keyring, write_trust},
    machine::{self, Machine, PodRole, PodSettings},
    setup::{Origin, Setup, write_line, write_settings},
};
use outrigger_authority::joining::{Role, Settings};
use outrigger_console::{admin::AdminAddress, exit, failure::Failure};
use outrigger_identity::{
    CertificateDir, Material, PodVolume, ServerAddress,
    ca::{Authority, MasterKey},
};
use outrigger_rt::{clock, files::Existing};
use outrigger_types::{
    TrustDomain, VERSION_TAG,
    kubernetes::{account_name, node_name},
};

/// The variable that selects this start.
pub(super) const KIND: &str = "OUTRIGGER_KUBERNETES";

/// The pod's labels `version` and `app.kubernetes.io/version`. The kubelet leaves a variable empty if the label is missing.
const VERSION_LABELS: [&str; 2] = ["OUTRIGGER_LABEL_VERSION", "OUTRIGGER_LABEL_APP_VERSION"];

/// This pod.
pub(super) struct Pod {
    machine: Machine,
    namespace: String,
    servers: Vec<ServerAddress>,
    volume: PodVolume,
    /// `None` for the sidecar of an application.
    server: Option<Server>,
}

/// What only a server knows.
struct Server {
    pod: String,
    account: String,
    trust_domain: TrustDomain,
    api: Option<ApiServer>,
}

/// Returns the value of a variable, unless it is empty.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Pod {
    pub(super) fn new(
        machine: Machine,
        volume: PodVolume,
        variables: Variables<'_>,
    ) -> Result<Self, Failure> {
        let required = |name| {
            variables(name).ok_or_else(|| Failure::new(exit::USAGE, format!("{KIND} is set, but not {name}")))
        };
        let name = |variable| machine::name(&required(variable)?).map_err(|error| invalid(variable, error));
        let (namespace, servers) =
            (name("OUTRIGGER_NAMESPACE")?, parse_servers(&required("OUTRIGGER_JOIN")?)?);
        let (role, server) = match &*required(KIND)? {
            "pod" => {
                let mtls = variables("OUTRIGGER_MTLS").unwrap_or_else(|| "strict".to_owned());
                if !["strict", "permissive"].contains(&&*mtls) {
                    return Err(invalid("OUTRIGGER_MTLS", "expected `strict` or `permissive`"));
                }
                (PodRole::Sidecar { mtls, volume: volume.0.clone() }, None)
            }
            "server" => {
                let server = Server {
                    pod: required("OUTRIGGER_POD")?,
                    account: name("OUTRIGGER_ACCOUNT")?,
                    trust_domain: parsed(variables, "OUTRIGGER_TRUST_DOMAIN")?.unwrap_or_default(),
                    api: ApiServer::in_cluster(variables),
                };
                let name = servers.iter().find(|server| server.ip().is_none()).cloned();
                (PodRole::Server { account: server.account.clone(), name }, Some(server))
            }
            _ => return Err(invalid(KIND, "expected `pod` or `server`")),
        };
        let admin = parsed(variables, "OUTRIGGER_ADMIN")?.map(|admin| match admin {
            AdminAddress::Http(authority) => authority,
            unix @ AdminAddress::Unix(_) => unix.to_string(),
        });
        let mesh_port = if server.is_none() { parsed(variables, "OUTRIGGER_MESH_PORT")? } else { None };
        let pod = Some(PodSettings { namespace: namespace.clone(), admin, mesh_port, role });
        let mut machine = Machine { app: None, node: None, pod, ..machine };
        let version = VERSION_LABELS.into_iter().find_map(variables);
        machine.tags.extend(version.map(|version| (VERSION_TAG.to_owned(), version)));
        Ok(Self { machine, namespace, servers, volume, server })
    }

    /// Where [`Self::prepare`] writes the configuration.
    pub(super) fn file(&self) -> PathBuf {
        self.machine.layout().file()
    }

    /// What [`Self::prepare`] is going to write, as far as that is known without a server.
    pub(super) fn draft(&self) -> String {
        crate::draft::text(&self.machine)
    }

    /// Writes the configuration. Without state, first waits until the pod is a member, without a time limit.
    pub(super) fn prepare(&self) -> Result<(), Failure> {
        let mut settings = match &self.server {
            None => self.sidecar_settings()?,
            Some(server) => self.server_settings(server)?,
        };
        // No addresses: those of servers go to other pods, and a member forgets the others when its seeds change.
        let gossip = |server: &ServerAddress| {
            server
                .with_port(server.port.saturating_sub(ServerAddress::DEFAULT_PORT - GOSSIP_PORT))
                .to_string()
        };
        settings.seeds = self.servers.iter().map(gossip).collect();
        settings.servers = self.servers.iter().map(ToString::to_string).collect();
        if settings.role == Role::Founder {
            // Beside an address, names have no vote. So it starts the store alone, which the others need to join.
            settings.seeds.push(self.own_address(GOSSIP_PORT)?.to_string());
        }
        rewrite(&settings, &self.machine)
    }

    fn sidecar_settings(&self) -> Result<Settings, Failure> {
        let layout = self.machine.layout();
        let certificates = CertificateDir::new(&layout.state.join(IDENTITY));
        if let Some(settings) =
            saved(&layout, None).ok().filter(|saved| usable(&certificates, saved).is_some())
        {
            return Ok(settings);
        }
        let Outcome::Joined(answer) = self.wait()? else {
            return Err(Failure::failed("only a server can found a mesh"));
        };
        let Answer { welcome, identity, keys, .. } = *answer;
        let primary = keys.first().ok_or_else(|| Failure::failed("the server has sent no gossip key"))?;
        write_keyring(&layout.state.join(MESH), &keys)?;
        write_line(&layout.config.join(GOSSIP_KEY), primary.expose(), Existing::Replace)?;
        write_settings(&layout, &welcome.settings, Existing::Replace)?;
        write_trust(&layout.state.join(IDENTITY), None, welcome.trust, None)?;
        // Last: without it, the next start joins again.
        certificates.write(&identity)?;
        Ok(welcome.settings)
    }

    fn server_settings(&self, server: &Server) -> Result<Settings, Failure> {
        let (layout, service) = (self.machine.layout(), account_name(&server.account, &self.namespace));
        if !layout.file().exists() {
            return match self.wait()? {
                Outcome::Joined(answer) => {
                    install(Setup::begin(layout)?, *answer, &self.machine, Origin::Variables)
                }
                Outcome::NoMesh => {
                    let machine = Machine {
                        node: Some(node_name(&server.pod, &self.namespace)),
                        ..self.machine.clone()
                    };
                    let trust_domain = server.trust_domain.clone();
                    found(
                        &InitArgs { service: Some(service), machine, trust_domain, recovery_key: None },
                        Origin::Variables,
                    )
                }
            };
        }
        let mut settings = saved(&layout, None)?;
        if settings.service != service {
            let error =
                format!("the volume belongs to servers of `{}`, not of `{service}`", settings.service);
            return Err(
                Failure::new(exit::CONFLICT, error).with_hint("keep the name of their ServiceAccount")
            );
        }
        let key = layout.state.join(AUTHORITY_KEY);
        // For `fsGroup`, the kubelet opens each file of a volume to the group. If this fails, reading the key tells.
        let _ = fs::set_permissions(&key, Permissions::from_mode(0o600));
        let note = Authority::open(&layout.authority(), &MasterKey::read(&key)?)?.replica_note();
        if note.is_some_and(|note| !note.stored.is_empty()) {
            // The mesh has had a store. Even without its log, this server must not start another.
            settings.role = Role::Server;
        }
        Ok(settings)
    }

    /// Where others reach the listener whose port is `default` without an offset.
    fn own_address(&self, default: u16) -> Result<SocketAddr, Failure> {
        let mut ip = self.machine.advertised_ip(None)?;
        if ip.is_unspecified() {
            ip = outrigger_net::own_ip(SocketAddr::new(ip, 0), None, &[])
                .map_err(|_| Failure::failed("this pod has no address"))?;
        }
        Ok(SocketAddr::new(ip, self.machine.port(default)))
    }
}

/// The stored certificate, if the member of `settings` can use it now.
fn usable(certificates: &CertificateDir, settings: &Settings) -> Option<Material> {
    let domain: TrustDomain = settings.trust_domain.parse().ok()?;
    let own = domain.service(&settings.service).ok()?;
    Material::read(&certificates.read().ok()??, &domain, &own, clock::wall()).ok()
}

fn parsed<T: FromStr<Err: Display>>(variables: Variables<'_>, name: &str) -> Result<Option<T>, Failure> {
    variables(name).map(|text| text.parse()).transpose().map_err(|error| invalid(name, error))
}

fn invalid(variable: &str, error: impl Display) -> Failure {
    Failure::new(exit::USAGE, format!("invalid {variable}: {error}"))
}
