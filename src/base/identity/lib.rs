//! Workload identity: certificates with SPIFFE identities, their issuers, and the TLS configurations that use them.
//! Opens no connections and knows nothing of requests.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

pub mod bounded_file;
pub mod ca;
mod certificate;
mod certificate_dir;
mod crypto;
pub mod edge;
mod encoded;
mod expiring;
pub mod external;
mod first_contact;
pub mod inspect;
pub mod jwt;
mod machine;
mod material;
mod mesh;
mod names;
pub mod operators;
mod params;
mod pod_volume;
mod refusal;
mod server_address;
mod sessions;
mod stamp;
pub mod tasks;
#[cfg(test)]
mod test_authority;
#[cfg(test)]
mod tests;
mod trust;
mod unverified;
mod validity;
mod verify;
mod wording;

pub use bounded_file::{FileError, exposed_secrets};
pub use certificate::{CertificateError, CertificateInfo, Disposable, is_signed_by_root};
pub use certificate_dir::CertificateDir;
pub use crypto::{RandomError, random_bytes, sha256};
pub use encoded::{EncodedError, PemPart, certificate_pem, certificates as parse_certificates};
pub use expiring::Expiring;
pub use first_contact::FirstContact;
pub use machine::{MachineKey, MachineKeyError};
pub use material::{Leaf, Material, MaterialError, NewTrust, PemFiles};
pub use mesh::{
    Alpn, AnyMemberTls, AuthorityClientTls, AuthorityTls, CertificateStatus, InboundTls, MeshTls, PeerError,
    PeerTls, TlsVersion,
};
pub use params::{Builtin, HostedAuthority, IdentityFiles, IdentityParams, IdentitySource, TokenFileError};
pub use pod_volume::{PodVolume, PodVolumeError, root_pins};
pub use refusal::{TlsRefusal, certificate_refusal_by_peer, in_words, refusal_by_peer};
pub use rustls::Error as TlsSetupError;
pub use server_address::{ServerAddress, ServerAddressError};
pub use trust::Banned;
pub use unverified::{UnverifiedTls, once_valid};
pub use validity::{ChainRole, Validity};
pub use verify::no_name;
// For code that stores the certificates of peers without parsing them.
pub use rustls::pki_types::CertificateDer;
