//! Configuration of a sidecar's certificates.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use super::{
    PemFiles, PemPart, ServerAddress, TlsVersion,
    bounded_file::{FileError, Readers, read},
    ca::{JoinToken, NodeName, TokenError},
};
use outrigger_types::{EndpointAddress, SpiffeId, TrustDomain, decode_text};

/// Identity of a sidecar, and the source of its certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityParams {
    /// The trust domain of the mesh.
    pub domain: TrustDomain,
    /// This sidecar's identity.
    pub own: SpiffeId,
    /// Oldest TLS version accepted within the mesh.
    pub version: TlsVersion,
    /// Source of the certificates.
    pub source: IdentitySource,
    /// Federated trust domains, each with the file of its roots.
    pub federated: Vec<(TrustDomain, PathBuf)>,
}

impl IdentityParams {
    /// Reads the roots of federated trust domains. Blocks.
    ///
    /// # Errors
    /// The first file that cannot be read.
    pub fn read_federated_roots(&self) -> Result<Vec<(TrustDomain, Vec<u8>)>, FileError> {
        let read =
            |(domain, path): &(TrustDomain, PathBuf)| Ok((domain.clone(), read(path, Readers::Anybody)?));
        self.federated.iter().map(read).collect()
    }
}

/// Issuer of a sidecar's certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdentitySource {
    /// Certificate files that are managed externally.
    Files(IdentityFiles),
    /// The built-in authority.
    Builtin(Builtin),
    /// A SPIFFE agent (such as SPIRE's) at this address.
    Agent(EndpointAddress),
}

/// Parameters for certificates of the built-in authority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Builtin {
    /// Directory that stores the certificate across restarts.
    pub dir: PathBuf,
    /// The authority that this sidecar hosts, if any.
    pub authority: Option<HostedAuthority>,
    /// Addresses of the authority, tried in this order. Empty if this sidecar hosts it.
    pub servers: Vec<ServerAddress>,
    /// File with a join token, for the first certificate.
    pub token_file: Option<PathBuf>,
    /// Directory of a [`PodVolume`](super::PodVolume), for a new certificate if the current one cannot be renewed.
    pub pod_volume: Option<PathBuf>,
    /// Lifetime of the certificate. If this sidecar hosts the authority, also the maximum lifetime for others.
    pub leaf_ttl: Duration,
    /// If this sidecar hosts the authority: how long after the end of its certificate a machine gets a new one.
    pub renew_after_expiry: Duration,
    /// Whether the file leaves the lifetime to the servers; `leaf_ttl` is then only their default.
    pub takes_servers_ttl: bool,
    /// Name of this instance of the service; `None` for its name in the mesh, or else the host name.
    pub node: Option<NodeName>,
}

impl Builtin {
    /// Whether the sidecar announces `mesh.node` whatever its certificate says, since others may have the name in that.
    /// Otherwise it has got a name of its own when it joined, and keeps it.
    pub const fn follows_mesh_node(&self) -> bool {
        self.pod_volume.is_none() && (self.token_file.is_some() || self.node.is_none())
    }

    /// Reads the join token; `None` if none is configured. Blocks.
    ///
    /// # Errors
    /// See [`TokenFileError`].
    pub fn token(&self) -> Result<Option<JoinToken>, TokenFileError> {
        let Some(path) = &self.token_file else { return Ok(None) };
        let content = read(path, Readers::AnybodyWithWarning)?;
        let text = decode_text(&content).map_err(|_| TokenError::Malformed);
        let token = text.and_then(|text| text.trim().parse());
        token.map(Some).map_err(|source| TokenFileError::Token { path: path.clone(), source })
    }
}

/// Reason why there is no join token.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    /// The file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// The content is not a join token.
    #[error("{} does not contain a join token", path.display())]
    Token {
        /// The file.
        path: PathBuf,
        /// The reason.
        source: TokenError,
    },
}

/// An authority on the local disk, and its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostedAuthority {
    /// Its directory.
    pub dir: PathBuf,
    /// The file with its master key.
    pub key_file: PathBuf,
    /// Address on which it serves requests for certificates.
    pub address: SocketAddr,
    /// Address in invitations; `None` for that of the machine.
    pub advertise: Option<ServerAddress>,
    /// Whether other servers of the store sign as well.
    pub is_replicated: bool,
}

/// Certificate files that are managed externally. They are checked for changes regularly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityFiles {
    /// The leaf certificate, followed by its intermediates.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// All trusted roots.
    pub ca: PathBuf,
    /// Revocation lists, if any.
    pub crl: Option<PathBuf>,
}

impl IdentityFiles {
    /// The file of a part.
    pub fn path(&self, part: PemPart) -> &Path {
        match part {
            PemPart::Chain => &self.cert,
            PemPart::Key => &self.key,
            PemPart::Roots => &self.ca,
            // Without a file, there cannot be an error in it.
            PemPart::Lists => self.crl.as_deref().unwrap_or(&self.ca),
        }
    }

    /// Reads all files. Blocks.
    ///
    /// # Errors
    /// The first file that cannot be read, or a key that other users can change.
    pub fn read(&self) -> Result<PemFiles, FileError> {
        Ok(PemFiles {
            chain: read(&self.cert, Readers::Anybody)?,
            key: read(&self.key, Readers::AnybodyWithWarning)?,
            roots: read(&self.ca, Readers::Anybody)?,
            crls: self.crl.as_deref().map_or_else(|| Ok(Vec::new()), |path| read(path, Readers::Anybody))?,
            federated: Vec::new(),
        })
    }
}
