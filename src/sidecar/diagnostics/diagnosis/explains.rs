//! The one table of what explains what. Trouble travels from an instance to the calls of its service, and from a call to the
//! instance that makes it, if it is of the same kind and large enough to account for what happens there.

use self::{Place::*, Verdict::*};
use super::{
    catalogue::{Concern, Kind, Kind::*, Severity},
    finding::{Fact, Fate, Finding},
    observations::{Barrier, CaptureGap, Endpoint, Failures, Outage, Silence, Source, Trouble, Way, harmed},
};
use outrigger_api::sidecar::RequestCounts;
use outrigger_journal::ANONYMOUS;
use outrigger_process::changes::Topic;

/// A row: a cause has this verdict on an effect if their places meet.
pub(super) struct Rule(pub(super) Side, pub(super) Verdict, pub(super) Side);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The effect is no evidence, and is dropped.
    Voids,
    /// The effect is normal, and only counts if something follows from it.
    Excuses,
    /// The effect is shown below its cause.
    Explains,
}

/// The findings on one side of a rule.
pub(super) struct Side {
    kinds: &'static [Kind],
    place: Place,
    holds: fn(&Finding<'_>) -> bool,
}

#[derive(Clone, Copy)]
enum Place {
    Anywhere,
    /// The sidecar that has seen it.
    Observer,
    /// The instance that it is about.
    Instance,
    Service,
    /// That instance and its service. Meets `Called`.
    Provider,
    /// The same for both ends of a link.
    Ends,
    /// The instances behind its calls.
    Called,
    /// The calls of one sidecar to one service.
    Call,
    /// The calls of one service to another.
    Pair,
}

#[rustfmt::skip]
pub(super) static RULES: &[Rule] = &[
    // What a sidecar cannot judge, or has already said.
    Rule(at(Instance, &[CertificateRevoked]), Voids, at(Observer, &[MeshNotJoined, MeshCutOff, RootExposed])),
    Rule(at(Instance, &[CertificateRevoked]), Voids, at(Observer, RENEWAL).when(is_own_certificate)),
    Rule(at(Instance, NO_IDENTITY), Voids, at(Observer, &[CertificateNotRenewed, CertificateUntrusted])),
    Rule(at(Instance, NO_IDENTITY), Voids, at(Observer, &[ServiceFailing, ConnectionsFailing, CallsDenied])),
    Rule(at(Instance, NO_IDENTITY), Voids, at(Observer, NO_STORE)),
    Rule(at(Observer, &[MeshNotJoined]).when(lacks_key), Voids, at(Observer, NO_STORE)),
    Rule(at(Observer, &[MeshNotJoined]).when(lacks_key), Voids, at(Observer, &[MeshCutOff])),
    Rule(at(Observer, &[MemberIsCopy]), Voids, at(Observer, &[MeshNotJoined])),
    Rule(at(Observer, &[MeshCutOff]).when(hears_nobody), Voids, at(Observer, ENDPOINT).when(lacks_response)),
    Rule(at(Instance, &[MeshCutOff]).when(isolates), Voids, at(Ends, &[LinkLossy])),
    Rule(at(Observer, &[StoreStopped]), Voids, at(Observer, &[StoreUnreachable])),
    Rule(at(Observer, &[StoreNoQuorum, StoreUnreachable]), Voids, at(Observer, &[StoreFewVoters])),
    Rule(at(Observer, &[ApplicationUnreachable]), Voids, at(Observer, &[ApplicationUnhealthy, ApplicationFailing, ApplicationHanging])),
    Rule(at(Instance, &[Answering]), Voids, at(Instance, ENDPOINT).when(may_be_long_polls)),
    Rule(at(Observer, &[Stopping]), Voids, at(Observer, &[CaptureMissing, CaptureUntracked, CaptureBlocked, CaptureIncomplete])),

    // While requests get through a queue, what waiting does to them says nothing about an instance.
    Rule(at(Called, &[InstancesNeeded]).when(is_moving), Voids, at(Provider, &[EndpointSlow, EndpointLate])),
    Rule(at(Called, &[InstancesNeeded]).when(is_moving), Voids, at(Provider, APPLICATION).when(may_be_waiting)),
    Rule(at(Instance, &[InstancesNeeded]).when(is_moving_at_instance), Voids, at(Instance, ENDPOINT).when(may_be_waiting)),

    // Starts and stops.
    Rule(at(Observer, &[JustStarted]), Excuses, at(Observer, &[Starting, RulesAwaited, MeshNotJoined, ServiceUnknown])),
    Rule(at(Observer, &[JustStarted, Stopping]), Excuses, at(Observer, &[StoreNoQuorum, StoreNotStarted, StoreLogLost, StoreFewVoters])),
    Rule(at(Observer, &[ApplicationAwaited]).when(delays_start), Excuses, at(Observer, &[Starting])),
    Rule(at(Observer, &[ApplicationAwaited, OutOfService]), Excuses, at(Observer, NOT_UP)),
    Rule(at(Instance, &[ApplicationAwaited, OutOfService]), Excuses, at(Instance, ENDPOINT)),
    Rule(at(Pair, &[CallersDenied]).when(is_lifted), Excuses, at(Pair, &[CallsDenied])),

    // Within one machine.
    Rule(at(Observer, &[ApplicationHanging]), Explains, at(Observer, &[ApplicationFailing, ApplicationSlow, ApplicationUnhealthy])),
    Rule(at(Observer, &[ApplicationSlow]), Explains, at(Observer, &[ApplicationFailing]).when(is_out_of_time)),
    Rule(at(Observer, &[ApplicationUnhealthy]), Explains, at(Observer, &[ApplicationFailing, PodNotReady])),
    Rule(at(Observer, &[ApplicationUnreachable, MeshNotJoined]), Explains, at(Observer, &[Starting])),
    Rule(at(Observer, &[Drained]), Explains, at(Observer, NOT_UP)),
    Rule(at(Observer, NO_STORE), Explains, at(Observer, &[RulesAwaited, SharedOutdated])),
    Rule(at(Observer, &[RulesAwaited]), Explains, at(Observer, &[Starting])),
    Rule(at(Observer, &[DiskFull]), Explains, at(Observer, &[StoreDiskFull, StoreStopped, CertificateRenewalFailed])),
    Rule(at(Observer, &[DiskFull]), Explains, at(Observer, &[FilesUnsaved])),
    Rule(at(Observer, &[StoreWritesLost]), Explains, at(Observer, &[RulesAwaited])),
    Rule(at(Observer, &[CertificateNotRenewed, CertificateInvalid]), Explains, at(Observer, RENEWAL).when(is_own_certificate)),
    Rule(at(Observer, &[TokenKeysMissing]), Explains, at(Observer, &[CallsRejected]).when(is_inbound)),
    Rule(at(Observer, &[CallsTimedOut, ProtocolMismatch]).when(is_inbound), Explains, at(Observer, &[ApplicationFailing])),
    Rule(at(Observer, &[CaptureMissing, CaptureIncomplete]).when(limits_capture), Explains, at(Observer, &[HostsUnchecked])),
    Rule(at(Observer, &[CaptureUntracked]), Explains, at(Observer, &[CaptureBlocked, CaptureIncomplete, HostsUnchecked])),
    Rule(at(Observer, &[ApplicationHanging, ConntrackFull]), Explains, at(Observer, &[CaptureBlocked])),
    Rule(at(Observer, &[HostsDenied]), Explains, at(Observer, &[ApplicationFailing, CallersAffected])),

    // Machines that run, but fail their handshakes.
    Rule(at(Instance, &[MemberLockedOut]), Voids, at(Instance, &[MemberExpiring])),
    Rule(at(Instance, &[ClockWrong]), Explains, at(Instance, &[CertificateInvalid])),
    Rule(at(Instance, &[ClockWrong]), Explains, at(Instance, RENEWAL).when(is_own_certificate)),
    Rule(at(Instance, &[ClockWrong, MemberLockedOut]).when(fails_handshakes), Explains, at(Instance, UNPROVED)),
    Rule(at(Instance, &[ClockWrong, MemberLockedOut]).when(fails_handshakes), Explains, at(Instance, ENDPOINT)),
    Rule(at(Provider, &[ClockWrong, MemberLockedOut]).when(fails_handshakes), Explains, at(Called, CALLS).when(may_come_from_callee)),
    Rule(at(Instance, &[ClockWrong]).when(fails_handshakes), Explains, at(Observer, UNPROVED)),
    Rule(at(Instance, &[ClockWrong]).when(fails_handshakes), Explains, at(Observer, CALLS)),
    Rule(at(Instance, &[ClockWrong]).when(fails_handshakes), Explains, at(Observer, NO_SERVERS).when(is_own_certificate)),
    Rule(at(Anywhere, &[ClockWrong]).when(is_clock_of_server), Explains, at(Anywhere, NO_SERVERS).when(is_own_certificate)),

    // Machines that are lost or cut off, and the network.
    Rule(at(Instance, ISOLATING).when(isolates), Explains, at(Observer, LOST)),
    Rule(at(Instance, ISOLATING).when(isolates), Explains, at(Observer, NO_SERVERS)),
    Rule(at(Instance, ISOLATING).when(isolates), Explains, at(Observer, CALLS)),
    Rule(at(Instance, ISOLATING).when(isolates), Explains, at(Observer, ENDPOINT)),
    Rule(at(Instance, ISOLATING).when(isolates), Explains, at(Observer, &[MeshCutOff, RulesAwaited, RateLimitCutOff])),
    Rule(at(Anywhere, LOST), Explains, at(Anywhere, &[MeshCutOff]).when(reaches_others)),
    Rule(at(Instance, &[MemberSilent, CertificateInvalid, CertificateRevoked]), Explains, at(Instance, &[MemberAbsent])),
    Rule(at(Instance, NETWORK).when(harms_calls), Explains, at(Instance, LOST)),
    Rule(at(Ends, NETWORK).when(harms_calls), Explains, at(Observer, &[MeshCutOff, MeshNotJoined])),
    Rule(at(Instance, &[PortBlockedOut, PortBlockedIn]), Explains, at(Ends, &[LinkLossy])),
    Rule(at(Ends, &[LinkLossy]), Explains, at(Called, CALLS)),
    Rule(at(Ends, &[LinkLossy]), Explains, at(Instance, ENDPOINT)),
    Rule(at(Ends, &[LinkLossy]), Explains, at(Observer, APPLICATION).when(is_out_of_time)),
    Rule(at(Anywhere, SERVER_OUT).when(harms_server), Explains, at(Anywhere, NO_SERVERS).when(is_own_certificate)),
    Rule(at(Anywhere, &[StoreNoQuorum]), Explains, at(Anywhere, &[StoreUnreachable])),
    Rule(at(Observer, &[StoreUnreachable]), Explains, at(Observer, &[CertificateNotRenewed])),
    Rule(at(Service, LOST), Explains, at(Service, &[RateLimitCutOff])),

    // From an instance to its callers.
    Rule(at(Instance, INSTANCE).when(harms_calls), Explains, at(Instance, ENDPOINT)),
    Rule(at(Provider, INSTANCE).when(harms_calls), Explains, at(Called, CALLS).when(may_come_from_callee)),
    Rule(at(Provider, &[Drained, Stopping, Starting, MemberSilent, MemberAbsent]), Explains, at(Called, NO_ENDPOINT)),
    Rule(at(Pair, &[CallersDenied]), Explains, at(Pair, &[CallsDenied, CallsAffected])),
    Rule(at(Pair, &[CallersDenied]).when(locks_out), Explains, at(Pair, CALLS)),
    Rule(at(Pair, &[CallersDenied]).when(locks_out), Explains, at(Pair, ENDPOINT)),
    Rule(at(Pair, SETTINGS).when(is_inbound), Explains, at(Pair, &[CallsAffected])),
    Rule(at(Pair, SETTINGS).when(fails_callers), Explains, at(Pair, CALLS)),
    Rule(at(Pair, SETTINGS).when(fails_callers), Explains, at(Pair, ENDPOINT)),
    Rule(at(Pair, &[CallsLimited]).when(is_setting), Explains, at(Pair, &[CallsLimited]).when(is_count)),

    // A timeout or a limit is the cause if the trouble began with it. Otherwise the service that it waits for is.
    Rule(at(Called, &[CallsTimedOut]).when(follows_change), Explains, at(Provider, APPLICATION).when(is_out_of_time)),
    Rule(at(Called, &[CallsTimedOut]), Explains, at(Provider, &[ApplicationFailing]).when(is_out_of_time)),
    Rule(at(Provider, DELAYING).when(harms_calls), Explains, at(Called, SETTINGS).when(waits_for_callee)),
    Rule(at(Call, &[EndpointHanging, EndpointSlow]), Explains, at(Call, SETTINGS).when(waits_for_callee)),

    // A queue is the cause, unless the service has lost instances or speed.
    Rule(at(Provider, WEAKENING).when(harms_calls), Explains, at(Called, &[InstancesNeeded])),
    Rule(at(Provider, &[Drained, Starting]), Explains, at(Called, &[InstancesNeeded]).when(lacks_instance)),
    Rule(at(Call, &[ServiceDown, EndpointsOut, EndpointHanging]), Explains, at(Call, &[InstancesNeeded])),
    Rule(at(Called, &[InstancesNeeded]), Explains, at(Called, QUEUED).when(may_be_waiting)),
    Rule(at(Called, &[InstancesNeeded]), Explains, at(Called, SETTINGS).when(waits_for_callee)),
    Rule(at(Call, &[InstancesNeeded]), Explains, at(Call, QUEUED).when(may_be_waiting)),
    Rule(at(Call, &[InstancesNeeded]), Explains, at(Call, SETTINGS).when(waits_for_callee)),
    Rule(at(Call, &[InstancesNeeded]), Explains, at(Call, &[CallsAffected])),

    // Within the calls of one service.
    Rule(at(Call, SETTINGS).when(follows_change), Explains, at(Call, ENDPOINT)),
    Rule(at(Call, &[CallsDelayed]).when(is_large), Explains, at(Call, QUEUED).when(may_be_waiting)),
    Rule(at(Call, &[CallsDelayed]).when(is_large), Explains, at(Call, &[CallsTimedOut, CallsAffected])),
    Rule(at(Call, &[CallsDelayed]).when(follows_change), Explains, at(Call, ENDPOINT).when(is_given_up)),
    Rule(at(Call, &[CallsDelayed]), Explains, at(Call, &[CallsAffected]).when(is_setting)),
    Rule(at(Call, SETTINGS).when(fails_calls), Explains, at(Call, CALLS)),
    Rule(at(Call, &[ServiceUnknown]), Explains, at(Call, &[CallsUnrouted])),
    Rule(at(Call, NO_ENDPOINT), Explains, at(Call, CALLS)),
    Rule(at(Call, ENDPOINT), Explains, at(Call, CALLS).when(is_not_injected)),
    Rule(at(Call, &[ServiceFailing, ServiceSlow]), Explains, at(Call, &[ConnectionsFailing, CallsCancelled])),
    Rule(at(Call, CALLS), Explains, at(Call, &[CallsAffected]).when(is_not_injected)),
    Rule(at(Call, &[CallsDenied, CallsLimited, CallsRejected, CallsUnrouted, NameUnresolved]), Explains, at(Call, &[CallsAffected])),

    // From a call to the instance that makes it.
    Rule(at(Observer, &[CallsAffected]).when(passes_on_harm), Explains, at(Observer, &[CallersAffected])),
    Rule(at(Observer, &[CallsAffected]).when(passes_on_failures), Explains, at(Instance, FAILING)),
    Rule(at(Observer, &[CallsAffected]).when(passes_on_delays), Explains, at(Instance, SLOW)),
    // An instance that cannot reach what it needs gives up its role, as Patroni does without etcd.
    Rule(at(Provider, &[CallsDenied]), Explains, at(Called, &[ServiceDown])),
    Rule(at(Observer, &[CallsDenied, ServiceDown]), Explains, at(Observer, &[ApplicationUnhealthy])),
];

const NO_IDENTITY: &[Kind] = &[CertificateInvalid, CertificateRevoked];
const RENEWAL: &[Kind] = &[CertificateRenewalFailed, CertificateExpiring];
const NO_STORE: &[Kind] = &[StoreNoQuorum, StoreUnreachable, StoreFewVoters];
const NO_SERVERS: &[Kind] =
    &[StoreNoQuorum, StoreUnreachable, StoreFewVoters, CertificateNotRenewed, CertificateRenewalFailed];
const NOT_UP: &[Kind] = &[ApplicationUnreachable, ApplicationUnhealthy, PodNotReady];
const APPLICATION: &[Kind] = &[ApplicationFailing, ApplicationHanging];
const LOST: &[Kind] = &[MemberSilent, MemberAbsent];
/// What a member looks like that cannot prove who it is.
const UNPROVED: &[Kind] = &[MemberSilent, MemberAbsent, CertificateInvalid, MeshNotJoined];
const NETWORK: &[Kind] = &[PortBlockedOut, PortBlockedIn, LinkLossy];
/// With these, all others look bad to a sidecar.
const ISOLATING: &[Kind] = &[
    CertificateInvalid,
    CertificateRevoked,
    MeshCutOff,
    MeshNotJoined,
    MemberIsCopy,
    AddressGone,
    Overloaded,
];
#[rustfmt::skip]
const SERVER_OUT: &[Kind] = &[
    MemberSilent, MemberAbsent, CertificateInvalid, CertificateRevoked, PortBlockedOut, PortBlockedIn, Stopping,
    StoreStopped, StoreDiskFull, StoreDiskUnusable, StoreLogLost, StoreRolledBack, StoreOtherRelease, StoreNotStarted,
];
/// What callers of an instance notice.
#[rustfmt::skip]
const INSTANCE: &[Kind] = &[
    ApplicationUnreachable, ApplicationUnhealthy, ApplicationFailing, ApplicationSlow, ApplicationHanging, PodNotReady,
    Overloaded, DescriptorsLow, ListenerFull, RulesAwaited, CertificateInvalid, CertificateRevoked, AddressGone,
    AddressUnannounced, MeshNotJoined, MemberSilent, MemberAbsent, PortBlockedOut, CallersAffected,
];
const DELAYING: &[Kind] = &[ApplicationSlow, ApplicationHanging, MemberSilent, PortBlockedOut, LinkLossy];
/// What a caller sees of one instance, and of a whole service.
pub(super) const ENDPOINT: &[Kind] =
    &[EndpointsOut, EndpointFailing, EndpointHanging, EndpointSlow, EndpointLate];
const CALLS: &[Kind] = &[
    ServiceUnknown,
    ServiceDown,
    ServiceFailing,
    ServiceSlow,
    ConnectionsFailing,
    CallsCancelled,
    CallsAffected,
];
/// What leaves a service with less capacity than it is meant to have.
const WEAKENING: &[Kind] =
    &[ApplicationUnreachable, ApplicationUnhealthy, ApplicationSlow, ApplicationHanging, MemberSilent];
/// What a caller sees of a queue that is too long.
const QUEUED: &[Kind] = &[ServiceFailing, ServiceSlow, ConnectionsFailing, CallsCancelled, CallsAffected];
const NO_ENDPOINT: &[Kind] = &[ServiceUnknown, ServiceDown];
const SETTINGS: &[Kind] = &[CallsTimedOut, CallsRejected, CallsLimited, ProtocolMismatch];
const FAILING: &[Kind] = &[ApplicationFailing, EndpointFailing, EndpointsOut];
const SLOW: &[Kind] = &[ApplicationSlow, ApplicationHanging, EndpointSlow, EndpointHanging, EndpointLate];

const fn at(place: Place, kinds: &'static [Kind]) -> Side {
    Side { kinds, place, holds: |_| true }
}

/// Where two findings meet.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Spot<'a> {
    Node(&'a str),
    Service(&'a str),
}

impl Side {
    const fn when(self, holds: fn(&Finding<'_>) -> bool) -> Self {
        Self { holds, ..self }
    }

    /// The places of `finding`, each with whose calls are meant; none unless it belongs to this side.
    pub(super) fn places<'a>(&self, finding: &Finding<'a>) -> Vec<(&'a str, Spot<'a>)> {
        if !self.kinds.contains(&finding.kind) || !(self.holds)(finding) {
            return Vec::new();
        }
        let own = &finding.observer.member;
        let provider = [Spot::Node(finding.node), Spot::Service(finding.service)];
        let spots = match self.place {
            Anywhere => vec![Spot::Service("")],
            Observer => vec![Spot::Node(&own.node)],
            Instance => vec![Spot::Node(finding.node)],
            Service => vec![Spot::Service(finding.service)],
            Provider => provider.to_vec(),
            Ends => [provider, [Spot::Node(&own.node), Spot::Service(&own.service)]].concat(),
            Call => Vec::from_iter(finding.callee.map(Spot::Service)),
            Called | Pair if is_inbound(finding) => provider.to_vec(),
            // An address in the file of one caller has nothing to do with the members of that name.
            Called | Pair => match finding.call.filter(|call| call.source != Source::Members) {
                Some(call) => call.endpoints.iter().map(|endpoint| Spot::Node(endpoint.name())).collect(),
                None => Vec::from_iter(finding.callee.map(Spot::Service)),
            },
        };
        let from = match self.place {
            Call => &own.node,
            Pair if !is_inbound(finding) && own.certificate_expires_at.is_none() => ANONYMOUS,
            Pair => finding.caller.unwrap_or_default(),
            _ => "",
        };
        spots.into_iter().map(|spot| (from, spot)).collect()
    }
}

fn is_inbound(finding: &Finding<'_>) -> bool {
    finding.kind == CallersDenied || finding.concerns == [Concern::Inbound]
}

fn is_own_certificate(finding: &Finding<'_>) -> bool {
    finding.subject.is_empty()
}

/// A member whose clock is only a little ahead renews early, and works. A server would sign certificates for the future.
fn fails_handshakes(finding: &Finding<'_>) -> bool {
    let Fact::Clock(clock) = finding.fact else { return true };
    let lifetime = finding.observer.certificates.validity.map_or(0, |(start, end)| end.saturating_sub(start));
    clock.is_server || clock.ahead < 0 || clock.ahead.unsigned_abs() >= lifetime / 3 * 2
}

fn is_clock_of_server(finding: &Finding<'_>) -> bool {
    matches!(finding.fact, Fact::Clock(clock) if clock.is_server)
}

fn is_setting(finding: &Finding<'_>) -> bool {
    matches!(finding.fact, Fact::Failures(_))
}

fn fails_calls(finding: &Finding<'_>) -> bool {
    matches!(finding.fact, Fact::Failures(group) if !group.is_client_error())
}

fn fails_callers(finding: &Finding<'_>) -> bool {
    fails_calls(finding) && is_inbound(finding)
}

fn is_large(finding: &Finding<'_>) -> bool {
    finding.severity <= Severity::Warning
}

/// Whether callers have not waited for an endpoint, as happens if a delay has left them little time.
fn is_given_up(finding: &Finding<'_>) -> bool {
    matches!(finding.fact, Fact::Trouble(_, Trouble::Silent { given_up: 1.., .. }))
}

fn is_count(finding: &Finding<'_>) -> bool {
    !is_setting(finding)
}

fn follows_change(finding: &Finding<'_>) -> bool {
    finding.follows_change
}

fn delays_start(finding: &Finding<'_>) -> bool {
    finding.observer.process.awaits_application
}

fn lacks_key(finding: &Finding<'_>) -> bool {
    matches!(finding.fact, Fact::MissingKey(_))
}

fn limits_capture(finding: &Finding<'_>) -> bool {
    matches!(
        finding.fact,
        Fact::Capture(
            CaptureGap::AllRules
                | CaptureGap::Members
                | CaptureGap::Destinations
                | CaptureGap::OutboundRule(_)
        ) | Fact::Tested(outrigger_net::capture::report::Fault::Blocked)
            | Fact::MissedRule(_)
    )
}

fn hears_nobody(finding: &Finding<'_>) -> bool {
    finding.observer.mesh.hears_nobody
}

/// Whether a sidecar that has lost most members still has a network, so that they are the cause.
fn reaches_others(finding: &Finding<'_>) -> bool {
    finding.concerns.is_empty() || (finding.observer.mesh.has_lost_only_servers && !hears_nobody(finding))
}

fn isolates(finding: &Finding<'_>) -> bool {
    !finding.concerns.is_empty() && (finding.kind != MeshCutOff || !reaches_others(finding))
}

/// Whether a lost network has the same effect.
fn lacks_response(finding: &Finding<'_>) -> bool {
    let Fact::Trouble(Some(endpoint), trouble) = finding.fact else { return false };
    endpoint.node.is_some()
        && !matches!(trouble, Trouble::Failing { status: 100..600, .. } | Trouble::Slow { .. })
}

fn may_be_long_polls(finding: &Finding<'_>) -> bool {
    /// Requests pile up at a path that hangs.
    const MAX_POLLS: u32 = 10;
    matches!(finding.fact, Fact::Trouble(_, trouble @ (Trouble::Silent { .. } | Trouble::Unfinished { .. }))
        if trouble.requests() <= MAX_POLLS)
}

fn is_moving(finding: &Finding<'_>) -> bool {
    matches!(finding.fact, Fact::Shortage(shortage) if shortage.queue.served > 0)
}

fn is_moving_at_instance(finding: &Finding<'_>) -> bool {
    is_moving(finding) && is_inbound(finding)
}

fn lacks_instance(finding: &Finding<'_>) -> bool {
    matches!(finding.fact, Fact::Shortage(shortage) if !shortage.has_instance)
}

/// Whether a long queue has the same effect: requests are late, are given up, run out of time or are rejected by it.
fn may_be_waiting(finding: &Finding<'_>) -> bool {
    let fits = |group: &Failures| {
        group.is_from_queue()
            || group.is_deadline()
            || matches!(&*group.reason, "overload" | "no_endpoint" | "request_timeout" | "try_timeout")
    };
    match finding.fact {
        // The application itself has stopped answering.
        Fact::Trouble(None, _) | Fact::Trouble(_, Trouble::Stalled { .. }) => false,
        Fact::Trouble(_, Trouble::Failing { status, .. }) => matches!(status, 0 | 503 | 504),
        Fact::Trouble(..) => true,
        Fact::Outage(Endpoint { outage: Some((Outage::Unhealthy | Outage::Unreachable, _)), .. }) => false,
        Fact::Share(.., Fate::BrokenOff) => false,
        _ => finding.failures.is_none_or(fits),
    }
}

fn is_lifted(finding: &Finding<'_>) -> bool {
    matches!(finding.fact, Fact::Denial(denied) if denied.barrier == Barrier::Lifted)
}

/// Such a caller finds its health checks and connections failing, too.
fn locks_out(finding: &Finding<'_>) -> bool {
    finding.severity == Severity::Warning || is_lifted(finding)
}

fn harms_calls(finding: &Finding<'_>) -> bool {
    /// Callers stop using a dead member, and then forget its failures.
    const RECENT_SECONDS: u64 = 30;
    let is_recent = finding.since.is_none_or(|since| finding.observer.age(since) <= RECENT_SECONDS);
    match finding.fact {
        Fact::Port(blocked) => blocked.port.carries_calls(),
        Fact::Silent(member) => member.cause != Silence::Dead || is_recent,
        Fact::Absent(_) => is_recent,
        _ => !finding.gets_only_copies,
    }
}

fn harms_server(finding: &Finding<'_>) -> bool {
    let voters = finding.observer.store.as_ref().map_or(&[][..], |store| &store.voters);
    match finding.fact {
        Fact::Port(blocked) => !blocked.port.carries_calls(),
        Fact::Silent(member) => member.is_server,
        Fact::Absent(machine) => voters.contains(&machine.node),
        _ => finding.observer.mesh.is_server,
    }
}

fn is_out_of_time(finding: &Finding<'_>) -> bool {
    finding.kind == ApplicationHanging || finding.failures.is_some_and(Failures::is_deadline)
}

/// Denials and rate limits have causes of their own, and so has a health check that fails since it was changed.
fn may_come_from_callee(finding: &Finding<'_>) -> bool {
    let RequestCounts { failed, cancelled, stuck, .. } = outbound(finding);
    match finding.fact {
        Fact::AllOut(call) if finding.follows_change && failed == 0 => {
            !call.endpoints.iter().all(|endpoint| matches!(endpoint.outage, Some((Outage::Unhealthy, _))))
        }
        _ if !is_not_injected(finding) => false,
        _ => finding.kind != CallsAffected || failed > 0 || cancelled > 0 || stuck > 0,
    }
}

/// A delay that a route injects has no other cause.
fn is_not_injected(finding: &Finding<'_>) -> bool {
    !matches!(finding.fact, Fact::Failures(group) if group.is_delay())
}

fn waits_for_callee(finding: &Finding<'_>) -> bool {
    let setting = finding.failures.and_then(Failures::setting);
    !finding.follows_change && matches!(setting, Some((_, Topic::Timeout | Topic::Capacity)))
}

/// The requests of a finding about calls.
fn outbound(finding: &Finding<'_>) -> RequestCounts {
    match finding.fact {
        Fact::Failures(group) if group.is_client_error() => {
            RequestCounts { denied: group.count, ..RequestCounts::default() }
        }
        Fact::Failures(group) if group.is_delay() => {
            RequestCounts { stuck: group.count, ..RequestCounts::default() }
        }
        Fact::Failures(group) => RequestCounts { failed: group.count, ..RequestCounts::default() },
        _ => finding.call.map(|call| call.traffic.requests).unwrap_or_default(),
    }
}

fn inbound(finding: &Finding<'_>) -> RequestCounts {
    finding.observer.application.as_ref().map(|own| own.traffic.requests).unwrap_or_default()
}

/// Harmed calls must be at least half as many as the failures that they are to explain. One connection serves many requests.
fn passes_on_failures(finding: &Finding<'_>) -> bool {
    let harm = harmed(&outbound(finding));
    let is_tcp = finding.call.is_some_and(|call| call.way == Way::Connections);
    harm > 0 && (is_tcp || harm * 2 >= u64::from(inbound(finding).failed))
}

fn passes_on_delays(finding: &Finding<'_>) -> bool {
    let requests = outbound(finding);
    let waits = u64::from(requests.stuck) + u64::from(requests.cancelled);
    let is_slow = finding.call.is_some_and(|call| {
        let mut troubles = call.endpoints.iter().filter_map(|endpoint| endpoint.trouble);
        call.traffic.slowness.is_some()
            || call.traffic.queue.is_some_and(|queue| queue.delays())
            || troubles.any(|(trouble, _)| !matches!(trouble, Trouble::Failing { .. }))
    });
    /// A request that takes this long makes an application count as slow.
    const SLOW_MILLIS: u64 = 200;
    let fails_slowly = matches!(finding.fact, Fact::Failures(group) if group.millis >= SLOW_MILLIS);
    (waits > 0 || is_slow || fails_slowly) && waits * 2 >= u64::from(inbound(finding).stuck)
}

fn passes_on_harm(finding: &Finding<'_>) -> bool {
    let seen = finding.observer;
    // The requests of an instance to itself are among its inbound ones, but say nothing about its callers.
    let own_calls = seen.calls.iter().filter(|call| {
        call.service == seen.member.service
            || call.endpoints.iter().any(|endpoint| endpoint.name() == seen.member.node)
    });
    let to_itself: u64 = own_calls.map(|call| harmed(&call.traffic.requests)).sum();
    // A denial and a rate limit make nobody wait.
    let fails = passes_on_failures(finding) && (inbound(finding).failed > 0 || outbound(finding).failed > 0);
    (fails || passes_on_delays(finding)) && harmed(&inbound(finding)) > to_itself
}
