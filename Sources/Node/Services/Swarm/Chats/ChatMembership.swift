import CRDT
import Engine
import JSON
import ServiceKit

/// One agent's entry in the membership of a chat. Any node can change the membership, also during a partition.
///
/// The membership is a last-writer-wins map, a CRDT with one LWW register per key (Shapiro et al., "A comprehensive
/// study of Convergent and Commutative Replicated Data Types", 2011). The map is part of the document `chat/<key>` in
/// `CRDT.DocumentMap`, which merges the registers.
///
/// - **Keys and values.** Each agent has two keys: `member/<agent>` holds this record, and `role/<agent>` a `ChatRole`.
///   An agent is a member if its record has `isIn`, and the agent is registered. A role alone makes no member.
/// - **Stamps.** Every write has a hybrid logical timestamp, with the replica id to break ties. For each key, the write
///   with the highest stamp wins, in whatever order the writes arrive.
/// - **Removal.** Leaving or being removed deletes the role, but writes a new record. It keeps the reason, and its stamp
///   tells which of the agent's messages were sent from outside the chat (`Participant.wasOut`).
/// - **Partitions.** A removal or demotion voids the concurrent changes of that agent, and a removal also those of its
///   membership (`ChatChanges`). Among the others, the later write wins. A merge can leave a chat with two owners, or with none.
///   Readers resolve that without a write (`ChatLeaders`).
/// - **Closing.** A node that has not heard of the closing still lets agents join. Readers disregard that (`inEffect`).
struct ChatMembership: JSONRecord {
    /// Why an agent is no longer in the chat.
    enum Absence: String, CaseIterable { case left, removed, retired }

    var isIn = false
    /// When the agent joined or left, in milliseconds since the Unix epoch.
    var sinceMs: UInt64 = 0
    /// The agent that added or removed it; nil for itself or an operator.
    var by: Name?
    var absence: Absence?
    /// The role with which it has retired, and which an import gives back. Also set for a guest, who returns as one.
    var lastRole: ChatRole?
    /// The earlier periods during which the agent was not a member, oldest first, as hybrid clock times.
    var away: [(from: UInt64, to: UInt64)] = []
    /// Whether it has joined under the chat's new id, and so never means this chat by the old one.
    var isAfterRenaming = false
    /// The hybrid clock time of joining, if only an open chat allows it: the agent itself or a plain member has asked.
    var joinedOpenAt: UInt64?
    /// The hybrid clock time of the original write, if `ChatRepairs` has written the record again.
    var writtenAt: UInt64?

    static let maximumAway = 64

    private static let period = JSONType<[UInt64]>.list(of: .hybridTime, count: 2...2)
        .converting(read: { (from: $0[0], to: $0[1]) }, write: { [$0.from, $0.to] })

    static let fields: [JSONField<Self>] = [
        .required("in", \.isIn, .bool), .required("since", \.sinceMs, .count),
        .field("by", \.by, .optional(.anyName)).omittingNull,
        .field("why", \.absence, .optional(.choice)).omittingNull,
        .field("role", \.lastRole, .optional(.record)).omittingNull,
        .field("away", \.away, .list(of: period, count: 0...maximumAway)),
        .field("after_renaming", \.isAfterRenaming, .bool).omitting(json: "false"),
        .field("joined_open", \.joinedOpenAt, .optional(.hybridTime)).omittingNull,
        .ifSet("written", \.writtenAt, .hybridTime),
    ]

    /// The record as it counts. An agent that has joined after the chat's closing has left at once.
    func inEffect(closedAt: UInt64?) -> Self {
        guard let closedAt, let joinedOpenAt, joinedOpenAt > closedAt else { return self }
        return Self(isIn: false, sinceMs: sinceMs, absence: .left, away: away, writtenAt: writtenAt)
    }
}

extension Chat.Field {
    static let members = Table(.chat, "member", ChatMembership.jsonType)
    static let roles = Table(.chat, "role", ChatRole.jsonType)
}

/// The members who are in charge of a chat. They are a function of the merged membership, so all nodes find the same.
///
/// If both sides of a partition have appointed an owner, the later appointment wins, and the other owner is an admin. If
/// the chat has neither an owner nor an admin, its most senior member acts as admin.
struct ChatLeaders: Sendable {
    /// Members are given by their numbers in `Chat.participants`.
    private(set) var owner: Int?
    private(set) var actingAdmin: Int?
    private(set) var memberCount = 0

    init() {}

    init(_ participants: ByteMap<Participant>) {
        let all = participants.values
        var hasAdmin = false
        for number in all.indices where all[number].isMember {
            memberCount += 1
            let role = all[number].role
            if role == .owner, owner.map({ all[$0].roleStamp < all[number].roleStamp }) ?? true { owner = number }
            if role == .admin { hasAdmin = true }
        }
        guard owner == nil, !hasAdmin else { return }
        actingAdmin = all.indices.filter { all[$0].isMember }.min { Self.isSenior($0, to: $1, participants) }
    }

    /// The role that a member really has, given the value of its key `role/<agent>`.
    func role(of member: Int, stored role: ChatRole?) -> ChatRole {
        if member == owner { return .owner }
        return member == actingAdmin || role == .owner ? .admin : role ?? .member
    }

    /// Orders members by join time, with guests last.
    private static func isSenior(_ a: Int, to b: Int, _ participants: ByteMap<Participant>) -> Bool {
        let (left, right) = (participants.values[a], participants.values[b])
        if (left.role == .guest) != (right.role == .guest) { return right.role == .guest }
        let (mine, other) = (left.membership?.sinceMs ?? 0, right.membership?.sinceMs ?? 0)
        return mine != other ? mine < other : participants.keys[a].lexicographicallyPrecedes(participants.keys[b])
    }
}

extension Conflict {
    /// Replaces the key in the name of a chat's document with the id under which the chat was created.
    var withChatID: Conflict {
        Conflict(kind: kind, subject: ChatKey(Name(subject)).id.text, detail: detail, kept: kept, lost: lost)
    }

    /// Reclassifies a conflict on a role field in which one value is "removed". Roles are only removed together with
    /// their member, so one side of a partition removed the agent while the other changed its role.
    var asRoleOfRemoved: Conflict {
        guard let agent = detail.dropping(prefix: Chat.Field.roles.prefix), kept == "removed" || lost == "removed"
        else {
            return self
        }
        return Conflict(
            kind: .roleOfRemoved, subject: subject, detail: agent,
            kept: "removed", lost: "role \(kept == "removed" ? lost : kept)")
    }
}
