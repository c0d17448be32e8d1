//! Finds the pods and the templates of pods in a document.

use crate::{
    node::Node,
    pod::{self, Params},
};

#[derive(Default)]
pub(crate) struct Remarks {
    /// Why a workload is skipped or may not start.
    pub(crate) warnings: Vec<String>,
    /// Its conflicts with other objects.
    pub(crate) advice: Vec<String>,
}

/// Injects the pods in `object`, and returns their number. Their problems add to `remarks`.
pub(crate) fn inject(object: &mut Node, params: &Params<'_>, remarks: &mut Remarks) -> usize {
    let mut pods = 0;
    each_pod(("", ""), object, &mut |workload, namespace, pod| {
        pods += 1;
        if pods <= MAX_PODS {
            let named = |problem: &String| format!("{workload} {problem}");
            remarks.warnings.extend(pod::inject(pod, params).iter().map(named));
            if !pod["metadata"]["labels"][pod::SIDECAR_LABEL].is_null() {
                remarks
                    .advice
                    .extend(params.neighbours.advice(namespace, pod, params.capture).iter().map(named));
            }
        }
    });
    pods
}

pub(crate) fn may_have_pods(kind: &str) -> bool {
    kind.ends_with("List") || WORKLOADS.iter().any(|(_, known, _)| *known == kind)
}

/// `implied` has version and kind for the items of a list such as `PodList`, which need none of their own.
fn each_pod(implied: (&str, &str), object: &mut Node, visit: &mut dyn FnMut(&str, &Node, &mut Node)) {
    let field = |key, implied| Some(object[key].as_str()).filter(|text| !text.is_empty()).unwrap_or(implied);
    let (version, kind) = (field("apiVersion", implied.0).to_owned(), field("kind", implied.1).to_owned());
    if let Some(kind) = kind.strip_suffix("List") {
        object.items_mut("items").iter_mut().for_each(|item| each_pod((&version, kind), item, visit));
        return;
    }
    // Resources of others may have the same kind.
    let group = version.rsplit_once('/').unwrap_or_default().0;
    let Some((.., path)) = WORKLOADS.iter().find(|known| (known.0, known.1) == (group, &*kind)) else {
        return;
    };
    let name = Some(&object["metadata"]["name"]).filter(|name| !name.is_null());
    let name = name.unwrap_or(&object["metadata"]["generateName"]).as_str().to_owned();
    let namespace = object["metadata"]["namespace"].clone();
    // A patch of kustomize may have no containers.
    let template = path.iter().try_fold(object, |node, key| node.find_mut(key));
    if let Some(template) = template.filter(|template| !template["spec"]["containers"].is_null()) {
        // Each warning repeats the name, and Kubernetes allows no longer one.
        visit(&format!("{kind} `{name:.253}`"), &namespace, template);
    }
}

/// For one file. A sidecar takes about 30 kB of memory, however small its pod is.
pub(crate) const MAX_PODS: usize = 5000;
/// Group, kind, and the keys that lead to the `metadata` and `spec` of the pod.
const WORKLOADS: [(&str, &str, &[&str]); 8] = [
    ("", "Pod", &[]),
    ("", "ReplicationController", &["spec", "template"]),
    ("apps", "Deployment", &["spec", "template"]),
    ("apps", "StatefulSet", &["spec", "template"]),
    ("apps", "DaemonSet", &["spec", "template"]),
    ("apps", "ReplicaSet", &["spec", "template"]),
    ("batch", "Job", &["spec", "template"]),
    ("batch", "CronJob", &["spec", "jobTemplate", "spec", "template"]),
];
