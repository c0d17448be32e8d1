// The sidecars of the mesh, its store, and certificates.

import { h } from "../core/dom.js";
import { poll, SLOW } from "../core/poll.js";
import { bytes, duration, latency, names, number } from "../model/format.js";
import { harmsStore, stateRank } from "../model/health.js";
import { pollMesh } from "../model/mesh.js";
import { card, facts } from "../parts/boxes.js";
import { causeList } from "../parts/causes.js";
import { bar } from "../parts/charts.js";
import { commands } from "../parts/commands.js";
import { filterBox, filtered } from "../parts/forms.js";
import { aside, badge, prose, serviceLink, stateBadge, time } from "../parts/labels.js";
import { empty, loaded, notice } from "../parts/states.js";
import { table } from "../parts/table.js";

/** @import { Polled } from "../core/poll.js" */

/** @param {Api.RunningStatus} own */
export function membersPage(own) {
  /** @type {Polled<Pick<Api.MemberList, "items">>} */
  const gossip = own.members ? poll("/v1/members", SLOW) : { data: { items: [] } };
  const storeCauses = pollMesh().data?.causes.filter(harmsStore) ?? [];
  // Revisions cannot be compared, because other keys of the store raise them too.
  /** @type {Polled<Api.SidecarList>} */
  const standings = own.answers.shared ? poll("/v1/state/sidecars?wait=1s", SLOW) : {};
  return [
    own.members?.isolated &&
      notice("bad", "This sidecar has lost most members at once. They have failed, or it is cut off."),
    card(
      "Sidecars",
      filterBox("Filter members"),
      loaded(pollMesh(), (mesh) =>
        loaded(gossip, ({ items }) => memberTable(mesh, items, standings.data?.items ?? [])),
      ),
      !own.members && h("div.legend", {}, "This sidecar is not in a mesh."),
    ),
    h(
      "div.pair",
      {},
      card("Store", null, causeList(storeCauses), store(own)),
      card("Certificate of this sidecar", null, certificate(own)),
    ),
  ];
}

/**
 * Joins what members say of themselves with what gossip says of them.
 * @param {Api.MeshStatus} mesh
 * @param {Api.MeshMember[]} members
 */
function memberRows(mesh, members) {
  const answers = new Map(mesh.members.map((member) => [member.node, member]));
  const silent = new Map(mesh.unanswered.map((member) => [member.node, member]));
  const known = Map.groupBy(members, (member) => member.node ?? member.id);
  const rows = [...new Set([...answers.keys(), ...silent.keys(), ...known.keys()])].map((node) => {
    const [own, silence] = [answers.get(node), silent.get(node)];
    // A member that has lost its data directory is listed twice for a while.
    const gossip = known.get(node)?.find(({ state }) => state === "alive") ?? known.get(node)?.[0];
    const state = own?.state ?? (gossip && gossip.state !== "alive" ? gossip.state : "no answer");
    return {
      node,
      own,
      gossip,
      state,
      reason: silence?.reason,
      service: (own ?? silence ?? gossip)?.service ?? "",
      version: own?.app_version ?? gossip?.tags?.version ?? "",
      release: (own ?? gossip)?.version ?? "",
    };
  });
  return rows.sort((a, b) => memberRank(a) - memberRank(b));
}

/**
 * Problems come first. A member that has left is none.
 * @param {{ state: string }} row
 */
function memberRank({ state }) {
  return state === "left" ? stateRank("healthy") + 1 : stateRank(state);
}

/**
 * @param {Api.MeshStatus} mesh
 * @param {Api.MeshMember[]} members
 * @param {Api.SidecarStanding[]} standings
 */
function memberTable(mesh, members, standings) {
  const known = standings.filter(({ state }) => state === "current" || state === "behind");
  const shared = new Map(known.map(({ node, state }) => [node, state]));
  const rows = filtered(memberRows(mesh, members), (row) => [
    row.node,
    row.service,
    row.state,
    row.version,
    row.release,
    row.gossip?.address,
    row.gossip?.zone,
  ]);
  return table("Members", rows, { key: (row) => row.node, none: empty("search", "No member matches"), first: 12 }, [
    {
      title: "Member",
      kind: "long",
      sort: (row) => row.node,
      cell: ({ node, reason }) => [
        h("strong", {}, node),
        node === mesh.node && [" ", badge("this one")],
        reason && aside(prose(reason)),
      ],
    },
    { title: "State", kind: "state", cell: (row) => stateBadge(row.state), sort: memberRank },
    { title: "Service", cell: (row) => row.service && serviceLink(row.service), sort: (row) => row.service },
    { title: "Address", cell: ({ gossip }) => gossip && [gossip.address, aside(gossip.zone)] },
    rows.some((row) => row.version) && { title: "Version", cell: (row) => row.version, sort: (row) => row.version },
    { title: "Sidecar", cell: (row) => row.release, sort: (row) => row.release },
    { title: "Store", cell: ({ own }) => roleName(own?.store_role) },
    {
      title: "Certificate",
      cell: ({ own, gossip }) =>
        gossip?.certificate_problem
          ? badge(gossip.certificate_problem.replaceAll("_", " "), "bad")
          : own?.certificate_expires_at && expiry(own.certificate_expires_at),
      sort: ({ own }) => own?.certificate_expires_at ?? "",
    },
    {
      title: "Shared entries",
      cell: ({ node }) => (shared.get(node) === "behind" ? stateBadge("behind") : shared.get(node)),
      sort: ({ node }) => shared.get(node) ?? "",
    },
    {
      title: "Round trip",
      kind: "number",
      cell: ({ own, gossip }) => own && gossip?.round_trip_seconds && latency(gossip.round_trip_seconds * 1000),
    },
  ]);
}

/** @param {string | null | undefined} role */
function roleName(role) {
  return role === "watcher" ? "client" : role;
}

/** @param {string} at */
function expiry(at) {
  const seconds = (Date.parse(at) - Date.now()) / 1000;
  return seconds > 0 ? h("span", { title: at }, `${duration(seconds)} left`) : badge("expired", "bad");
}

/** @param {Api.RunningStatus} own */
function store({ store: summary, answers }) {
  if (!summary)
    return answers.shared
      ? empty("members", "The store is external", "The overview shows its problems.")
      : empty("members", "No store", "This sidecar uses only its configuration file.");
  return [
    summary.failure && notice("bad", prose(summary.failure)),
    summary.has_quorum === false &&
      notice("bad", "The store has no quorum, so nothing can be changed. Requests do not depend on it."),
    summary.role === "watcher" ? loaded(pollMesh(), storeAtClient) : storeAtServer(summary),
    commands({
      "Back up": ["raft", "snapshot", "save", "outrigger.backup"],
      "Change leader": summary.voters.length > 1 && ["raft", "transfer-leader"],
    }),
  ];
}

/**
 * A client does not know the servers' roles, but they report them.
 * @param {Api.MeshStatus} mesh
 */
function storeAtClient({ members }) {
  const servers = members.filter(({ store_role }) => store_role && store_role !== "watcher");
  const leaders = servers.filter(({ store_role }) => store_role === "leader");
  return facts({
    Leader: names(leaders.map(({ node }) => node)) || badge("none known", "warn"),
    "Servers that answered": names(servers.map(({ node }) => node)),
    "This sidecar": "client",
  });
}

/** @param {NonNullable<Api.RunningStatus["store"]>} summary */
function storeAtServer(summary) {
  /** @type {Polled<Api.StoreStatus>} */
  const polled = poll("/v1/raft", SLOW);
  return loaded(polled, (raft) => [
    facts({
      Leader: summary.leader ?? badge("none known", "warn"),
      "This sidecar": roleName(summary.role),
      Term: raft.term > 0 && raft.term,
      Keys: raft.keys > 0 && number(raft.keys),
      Size: raft.keys > 0 && bytes(raft.bytes),
    }),
    table("Servers", [...raft.voters, ...raft.standbys], { key: (row) => row.id, none: null }, [
      { title: "Server", cell: (row) => h("strong", {}, row.node) },
      {
        title: "Role",
        kind: "state",
        cell: (row) =>
          row.node === summary.leader ? stateBadge("leader") : badge(raft.voters.includes(row) ? "voter" : "standby"),
      },
      { title: "Address", cell: (row) => row.address },
      raft.role === "leader" && {
        title: "Entries behind",
        kind: "number",
        cell: (row) => row.lag !== null && number(row.lag),
      },
    ]),
  ]);
}

/** @param {Api.RunningStatus} own */
function certificate({ identity, state }) {
  if (!identity) return empty("lock", "No certificate", "Mutual TLS is off, so all callers are anonymous.");
  const lifetime = (Date.parse(identity.not_after) - Date.parse(identity.not_before)) / 1000;
  const left = identity.remaining_seconds;
  return [
    state === "certificate_invalid" && notice("bad", "This certificate is not valid. The overview says why."),
    identity.problem && notice("warn", "Renewal fails: ", prose(identity.problem.text)),
    h(
      "div.padded.stack",
      {},
      h(
        "div.row",
        {},
        h("strong.mono", {}, identity.spiffe_id),
        h("span.end", {}, left ? `${duration(left)} left` : badge("expired", "bad")),
      ),
      bar([["info", left]], lifetime),
    ),
    facts({
      "Valid from": time(identity.not_before),
      Until: time(identity.not_after),
      Mode: identity.mode,
      "Trusted roots": identity.roots,
      Serial: h("span.mono", {}, identity.serial),
    }),
    commands({ "Renew now": ["cert", "renew"] }),
  ];
}
