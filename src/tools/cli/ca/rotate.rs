//! `outrigger ca rotate`: shows the next step of a root rotation, and takes it with `--yes`.

use super::{CaLocation, Delivery};
use outrigger_console::{
    ca_failure::{format_leaves, format_tokens},
    exit,
    failure::Failure,
    output::note,
};
use outrigger_identity::ca::{Force, Leaf, Rotation, RotationStep};
use outrigger_rt::{self as rt};
use outrigger_store::events::Action;
use outrigger_types::counted;

#[derive(clap::Args, Debug)]
pub(crate) struct RotateArgs {
    #[command(flatten)]
    pub(super) place: CaLocation,
    /// Perform the next step of the rotation instead of only showing it
    #[arg(long)]
    pub(super) yes: bool,
    /// Perform the step even if some certificates or sidecars are not ready, or if the store cannot be read
    #[arg(long)]
    force: bool,
}

pub(super) fn rotate(args: &RotateArgs) -> Result<String, Failure> {
    let authority = args.place.open()?;
    let force = if args.force { Force::Yes } else { Force::No };
    // The state decides which step is next. An old one would repeat the step that another server has just taken.
    if !outrigger_join::catch_up(&authority)? {
        let problem = "cannot read from the store which steps other servers have taken";
        if args.yes && !args.force {
            return Err(Failure::new(exit::CONFLICT, format!("nothing was changed: {problem}")).with_hint(
                "this sidecar must run, and the store must have a quorum: see `outrigger status`",
            ));
        }
        note(format!("warning: {problem}"));
    }
    let now = rt::clock::wall();
    if !args.yes {
        return Ok(format_plan(&authority.rotation(now)?, force));
    }
    let rotation = authority.rotate(force, now)?;
    let forced = if args.force { ", with --force" } else { "" };
    let key = format!("roots/{}", rotation.new);
    outrigger_join::history::record(&authority, Action::Rotated, &key, &(describe_step(&rotation) + forced));
    Ok(format_result(&rotation, Delivery::of(&authority)?))
}

fn format_plan(rotation: &Rotation, force: Force) -> String {
    let Rotation { old, new, .. } = rotation;
    let mut text = match rotation.step {
        RotationStep::Trust => format!(
            "step 1 of 3, trust: creates root {new} and adds it to the bundle; root {old} still signs.\n\
             Effect on the mesh: none until sidecars have the new bundle, which they need before step 2.\n"
        ),
        RotationStep::Reissue => format!(
            "step 2 of 3, reissue: root {new} signs from now on; root {old} is still trusted.\n\
             Effect on the mesh: sidecars without the new bundle reject certificates that are issued from now on.\n"
        ),
        RotationStep::Drop => format!(
            "step 3 of 3, drop: removes root {old} from the bundle and deletes its key. This cannot be undone.\n\
             Effect on the mesh: sidecars with the new bundle reject certificates of root {old}.\n"
        ),
    };
    let mut list = |leaves: &[Leaf], what: String| {
        if !leaves.is_empty() {
            text.push_str(&format!(
                "{} {what}:{}\n",
                counted(leaves.len(), "certificate"),
                format_leaves(leaves)
            ));
        }
    };
    list(
        &rotation.without_new_root,
        format!("issued without root {new} in the bundle, whose owners may not trust it"),
    );
    if rotation.step == RotationStep::Drop {
        list(&rotation.on_old_root, format!("of root {old} not yet reissued with root {new}"));
    }
    text.push_str(&older_tokens(rotation));
    text.push_str(&stale_tokens(rotation, ENDANGERED));
    let is_blocked = match rotation.step {
        RotationStep::Trust => false,
        RotationStep::Reissue => !rotation.without_new_root.is_empty() || !rotation.stale_tokens.is_empty(),
        RotationStep::Drop => !rotation.on_old_root.is_empty(),
    };
    text + if is_blocked && force == Force::No {
        "This step is refused until the list is empty, unless --force is used.\n\
         `outrigger members remove NAME` takes a machine that is gone off the list.\n"
    } else {
        "Nothing was changed. Take the step with --yes.\n"
    }
}

fn describe_step(Rotation { old, new, step, .. }: &Rotation) -> String {
    match step {
        RotationStep::Trust => format!("root {new} is trusted; root {old} signs"),
        RotationStep::Reissue => format!("root {new} signs; root {old} is trusted"),
        RotationStep::Drop => format!("root {old} was removed and its key deleted"),
    }
}

fn format_result(rotation: &Rotation, delivery: Delivery) -> String {
    let (by_sidecars, by_hand) = match rotation.step {
        RotationStep::Trust => (
            "sidecars fetch the new root by themselves; rotate again when `outrigger ca rotate` lists no certificate",
            "distribute the bundle (`outrigger ca bundle`, or with each certificate), then rotate again",
        ),
        RotationStep::Reissue => (
            "sidecars renew by themselves; rotate again when `outrigger ca rotate` lists no certificate",
            "reissue every certificate, then rotate again",
        ),
        RotationStep::Drop => {
            ("sidecars drop the old root by themselves; the rotation is complete", "distribute the bundle")
        }
    };
    let tokens = older_tokens(rotation) + &stale_tokens(rotation, "no longer usable");
    format!("{}\n{tokens}{}", describe_step(rotation), delivery.advice(by_sidecars, by_hand))
}

/// Lists the tokens that outlast the rotation; empty if there are none.
fn older_tokens(Rotation { older_tokens, old, new, .. }: &Rotation) -> String {
    if older_tokens.is_empty() {
        return String::new();
    }
    format!(
        "{} from before root {new} will stay usable:{}\n\
         Replace one only if machines of release 0.5 join with it, which cannot after step 2, or if somebody else may have\n\
         the key of root {old}, as from a removed server: that key lets its holder pose as a server to those who join.\n",
        counted(older_tokens.len(), "join token"),
        format_tokens(older_tokens)
    )
}

/// Lists the tokens that the second step ends, because release 0.5 has taken the first; empty if there are none.
fn stale_tokens(Rotation { stale_tokens, old, .. }: &Rotation, fate: &str) -> String {
    if stale_tokens.is_empty() {
        return String::new();
    }
    let tokens = counted(stale_tokens.len(), "join token");
    format!("{tokens} pinned only to root {old}, {fate}:{}\n", format_tokens(stale_tokens))
}

const ENDANGERED: &str = "which step 2 ends; between steps 1 and 2, create new ones and revoke these";
