//! `outrigger ca rotate`: shows the next step of a root rotation, and takes it with `--yes`.

use super::CaLocation;
use outrigger_console::ca_failure::format_leaves;
use outrigger_console::failure::Failure;
use outrigger_identity::ca::{Force, Leaf, Rotation, RotationStep};
use outrigger_rt::{self as rt};

#[derive(clap::Args, Debug)]
pub(crate) struct RotateArgs {
    #[command(flatten)]
    pub(super) place: CaLocation,
    /// Perform the next step of the rotation instead of only showing it
    #[arg(long)]
    pub(super) yes: bool,
    /// Perform the step even if some certificates or sidecars are not ready for it
    #[arg(long)]
    force: bool,
}

pub(super) fn rotate(args: &RotateArgs) -> Result<String, Failure> {
    let authority = args.place.open()?;
    let force = if args.force { Force::Yes } else { Force::No };
    let now = rt::clock::wall();
    if !args.yes {
        return Ok(format_plan(&authority.rotation(now)?, force));
    }
    Ok(format_result(&authority.rotate(force, now)?))
}

fn format_plan(rotation: &Rotation, force: Force) -> String {
    let Rotation { old, new, .. } = rotation;
    let mut text = match rotation.step {
        RotationStep::Trust => format!(
            "step 1 of 3, trust: creates root {new} and adds it to the bundle; root {old} still signs.\n\
             Effect on the mesh: none until sidecars have the new bundle. Distribute it before step 2.\n"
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
            text.push_str(&format!("{} {what}:{}\n", leaves.len(), format_leaves(leaves)));
        }
    };
    list(
        &rotation.without_new_root,
        format!("certificate(s) were issued without root {new} in the bundle; their owners may not trust it"),
    );
    if rotation.step == RotationStep::Drop {
        list(
            &rotation.on_old_root,
            format!("certificate(s) of root {old} have not been reissued with root {new}"),
        );
    }
    if rotation.stale_tokens > 0 && rotation.step != RotationStep::Trust {
        let tokens = rotation.stale_tokens;
        text.push_str(&format!("{tokens} join token(s) pin only root {old}: create new ones\n"));
    }
    let is_blocked = match rotation.step {
        RotationStep::Trust => false,
        RotationStep::Reissue => !rotation.without_new_root.is_empty(),
        RotationStep::Drop => !rotation.on_old_root.is_empty(),
    };
    text + if is_blocked && force == Force::No {
        "This step is refused until the list is empty, unless --force is used.\n"
    } else {
        "Nothing was changed. Take the step with --yes.\n"
    }
}

fn format_result(rotation: &Rotation) -> String {
    let Rotation { old, new, .. } = rotation;
    match rotation.step {
        RotationStep::Trust => format!(
            "root {new} is trusted; root {old} signs\n\
             next: distribute the bundle (`outrigger ca bundle`, or with each certificate), then rotate again\n"
        ),
        RotationStep::Reissue => format!(
            "root {new} signs; root {old} is trusted\n\
             next: reissue every certificate, then rotate again\n"
        ),
        RotationStep::Drop => {
            format!("root {old} was removed and its key deleted\nnext: distribute the bundle\n")
        }
    }
}
