//! A copy of the table on the sidecar's disk, so that its container can restart while the servers are away.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::Published;
use outrigger_rt::{spawn_blocking, unsaved};
use outrigger_snapshot::{KubernetesService, KubernetesServices, Location};
use outrigger_types::{CollectMap as _, kubernetes::Service};

/// Its name in `mesh.data_dir`.
pub(super) const FILE_NAME: &str = "services.json";

#[derive(Serialize, Deserialize)]
struct LocalCopy<Name: Ord, Entry> {
    format: u32,
    /// By `NAME.NAMESPACE`.
    services: BTreeMap<Name, Entry>,
}

/// Publishes the copy at `path`, if there is a valid one.
pub(super) async fn load(path: PathBuf, published: &Published, location: Option<&Location>) {
    let file = path.clone();
    match spawn_blocking(move || read(&file)).await.unwrap_or_else(|error| Err(error.into())) {
        Ok(services) => drop(published.send_replace(Some(Arc::new(services.seen_from(location))))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            tracing::warn!(file = %path.display(), %error, "cannot read the copy of the Services; waiting for the store");
        }
    }
}

/// Writes what is published from now on. Never returns while `published` exists.
pub(super) async fn keep(path: PathBuf, published: &Published) {
    let (mut latest, mut has_failed) = (published.subscribe(), false);
    while latest.changed().await.is_ok() {
        let Some(services) = latest.borrow_and_update().clone() else { continue };
        let file = path.clone();
        let result =
            spawn_blocking(move || write(&file, &services)).await.unwrap_or_else(|error| Err(error.into()));
        if let (Err(error), false) = (&result, has_failed) {
            tracing::warn!(file = %path.display(), %error, "cannot write the copy of the Services; retrying");
        }
        has_failed = result.is_err();
        tokio::time::sleep(INTERVAL).await;
    }
}

fn read(path: &Path) -> io::Result<KubernetesServices> {
    let LocalCopy::<String, Service> { format: FORMAT, services } = serde_json::from_slice(&fs::read(path)?)?
    else {
        return Err(io::Error::other("unknown format"));
    };
    let service = |(name, entry): (String, Service)| {
        name.split_once('.').map(|(name, namespace)| Arc::new(KubernetesService::new(namespace, name, entry)))
    };
    Ok(KubernetesServices::new(&services.into_iter().filter_map(service).collect::<Vec<_>>()))
}

fn write(path: &Path, services: &KubernetesServices) -> io::Result<()> {
    let copy = LocalCopy { format: FORMAT, services: services.by_name().collect_map() };
    unsaved::save(path, serde_json::to_vec(&copy)?)
}

const FORMAT: u32 = 1;
/// In a large cluster the table always changes, and all pods of a node write to one disk.
const INTERVAL: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_the_first_format_is_read_and_written_back_the_same() {
        let path = std::env::temp_dir().join(format!("outrigger-services-{}", std::process::id()));
        let entry = r#"{"cluster_ips":["10.96.0.5"],"ports":[{"number":80,"is_opaque":false}],"is_meshed":true,"is_sticky":false,"pods":[{"ip":"10.0.0.1","ports":[8080],"state":"ready","identity":"api.prod"}]}"#;
        let text = format!(r#"{{"format":1,"services":{{"api.prod":{entry}}}}}"#);
        fs::write(&path, &text).unwrap();
        let services = read(&path).unwrap();
        assert!(services.named("api.prod_80").is_some());
        write(&path, &services).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
        fs::write(&path, text.replace(r#""format":1"#, r#""format":2"#)).unwrap();
        assert!(read(&path).is_err());
        fs::remove_file(path).unwrap();
    }
}
