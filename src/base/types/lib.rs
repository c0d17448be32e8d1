//! Types that every module shares: addresses, flags, directions, time. They have no behaviour beyond construction and
//! conversion, and depend on no other crate of ours.

mod address;
mod backoff;
mod claims;
mod collect_map;
mod decode;
mod endpoint_state;
mod error_chain;
mod features;
mod flag;
mod grpc;
mod idempotency_key;
mod identity;
pub mod kubernetes;
mod live;
mod namespace_pattern;
pub mod operator;
mod percent;
pub mod preserve_source;
mod priority;
mod proxy_version;
mod public_ip;
mod readable;
mod record_kind;
mod sanitise;
mod secret;
mod shown_path;
mod tags;
mod text_enum;
mod time;
mod versions;
pub mod virtual_network;

pub use address::{AddressError, BYPASS_SOURCE_PORTS, DNS_PORT, EndpointAddress};
pub use backoff::Backoff;
pub use claims::Claims;
pub use collect_map::CollectMap;
pub use decode::{EncodingError, decode_text, secret_line};
pub use endpoint_state::{Circuit, EjectionCause, EndpointState, RESTART_TIMEOUT, TripCause};
pub use error_chain::error_chain;
pub use features::{ALL_FEATURES, BASIC_FEATURES, FEATURES, KEYS_OF_0_6, RELEASE_0_7};
pub use flag::{Direction, Flag, Hop, RetryDenied};
pub use grpc::GrpcStatus;
pub use idempotency_key::{IDEMPOTENCY_KEY, InvalidKey, idempotency_key};
pub use identity::{IdentityError, NotServicePath, SERVER_SERVICE, ServicePath, SpiffeId, TrustDomain};
pub use live::Live;
pub use namespace_pattern::NamespacePattern;
pub use operator::{Credential, OperatorKey, OperatorKeyError};
pub use percent::percent_decode;
pub use priority::Priority;
pub use proxy_version::ProxyVersion;
pub use public_ip::is_public_ip;
pub use readable::{counted, short_duration};
pub use record_kind::{RecordKind, UnknownNames};
pub use sanitise::{is_unsafe_char, sanitise_char, sanitise_json, sanitise_lines};
pub use secret::Secret;
pub use shown_path::{public_path, shown_path};
pub use tags::{
    ADDRESS_TAGS, ALT_ADDRESS, CERTIFICATE_TAG, DISPOSABLE_TAG, METRICS_TAG, OPEN_PORTS, PORTS_TAG,
    TRUST_TAG, Tags, VERSION_TAG, ZONE, usual_metrics_address,
};
pub use time::Mono;
pub use versions::VersionTags;
