//! Makes a lasting invitation and its members disposable. There is no way back, so replicas agree in any order.

use std::{collections::HashMap, time::SystemTime};

use super::{
    authority::Authority,
    error::CaError,
    state::{CaState, Leaf, Token},
};
use crate::names::{MachineId, NodeName, TokenId};

/// What [`Authority::make_disposable`] has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conversion {
    /// The service of the invitation.
    pub service: String,
    /// The machines that have become disposable.
    pub converted: Vec<NodeName>,
    /// The lasting machines of that service whose invitation is not known.
    pub earlier: Vec<NodeName>,
}

impl Authority {
    /// Makes an invitation disposable, with its members, and with the machines of its service that have joined before release
    /// 0.6 and match one of the patterns in `earlier`. `None` if there is no such invitation, or it is one for servers.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn make_disposable(
        &self,
        id: TokenId,
        earlier: &[String],
        now: SystemTime,
    ) -> Result<Option<Conversion>, CaError> {
        let (conversion, _) = self.update(now.into(), |state| {
            let Some(token) = state.tokens.iter_mut().find(|token| token.id == id) else { return Ok(None) };
            let Some(invitation) = token.invitation.as_mut().filter(|terms| !terms.is_server) else {
                return Ok(None);
            };
            invitation.is_disposable = true;
            token.earlier.extend(earlier.iter().cloned());
            let identity = token.identity.clone();
            let converted = convert(state);
            let names = |is_meant: &dyn Fn(&MachineId, &Leaf) -> bool| {
                let latest = state.latest_of_machines().into_iter();
                let meant =
                    latest.filter(|(machine, leaf)| leaf.revoked.is_none() && is_meant(machine, leaf));
                let mut names: Vec<NodeName> = meant.filter_map(|(_, leaf)| leaf.node.clone()).collect();
                names.sort_unstable();
                names
            };
            Ok(Some(Conversion {
                service: identity.service().unwrap_or_default().to_owned(),
                converted: names(&|machine, _| converted.contains(machine)),
                earlier: names(&|_, leaf| leaf.identity == identity && leaf.is_earlier()),
            }))
        })?;
        Ok(conversion)
    }
}

/// Converts all records of the machines that have a disposable one, or a disposable invitation: another replica may have
/// admitted or renewed one at the same time. Returns the machines of the records that have changed.
pub(super) fn convert(state: &mut CaState) -> Vec<MachineId> {
    let tokens: Vec<&Token> = state.tokens.iter().filter(|token| token.is_disposable()).collect();
    let mut disposable: HashMap<MachineId, TokenId> = HashMap::new();
    for (machine, leaf) in state.latest_of_machines() {
        let names = leaf.identity.service().zip(leaf.node.as_ref()).filter(|_| leaf.is_earlier());
        let is_its = |token: &&&Token| {
            leaf.invitation() == Some(token.id)
                || names.is_some_and(|(service, node)| token.adopts(service, node.as_str()))
        };
        disposable.extend(tokens.iter().find(is_its).map(|token| (machine, token.id)));
    }
    let marked_already = state.leaves.iter().filter(|leaf| leaf.is_disposable());
    disposable.extend(marked_already.filter_map(|leaf| leaf.machine().zip(leaf.invitation())));
    let mut converted = Vec::new();
    for leaf in state.leaves.iter_mut().filter(|leaf| !leaf.is_disposable()) {
        if let Some((machine, token)) = leaf.machine().and_then(|machine| disposable.get_key_value(&machine))
        {
            leaf.convert(*token);
            converted.push(*machine);
        }
    }
    converted
}
