import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

struct MemberPath: JSONRecord {
    var id: Name = "", agent: Name = ""

    static let fields: [JSONField<Self>] = [.chat(\.id), .required("agent_id", \.agent, .anyName, "The agent's id.")]
}

struct MemberQuery: JSONRecord {
    var id: Name = "", page = Page<Name>()

    static let fields: [JSONField<Self>] = [.chat(\.id), .inline(\.page)]
}

struct NewMember: JSONRecord {
    var path = MemberPath(), role: ChatRole?

    static let fields: [JSONField<Self>] = [
        .inline(\.path), .field("role", \.role, .optional(.record)), .readOnly(MemberView.fieldNames),
    ]
}

struct MemberView: JSONView {
    let chat: Name, agent: Name, role: ChatRole, by: Name?, sinceMs: UInt64, isPresent: Bool

    static let schemaName: String? = "ChatMember"
    static let fields: [JSONField<Self>] = [
        .computed("chat_id", \.chat, .anyName), .computed("agent_id", \.agent, .anyName),
        .computed("role", \.role, .record),
        .computed("by", \.by, .optional(.anyName), "The agent that added it."),
        .computed("joined_at", \.sinceMs, .time),
        .computed("present", \.isPresent, .bool, "Whether the agent is present, as seen from this node."),
    ]
}

/// Joining and leaving chats, listing, adding and removing members, and changing roles.
extension Chats {
    private static let maximumMembers = 10_000

    func listMembers(_ query: MemberQuery, _ tx: borrowing Transaction) throws(NodeError) -> Response<[MemberView]> {
        let chat = try chat(query.id, tx)
        try checkMaySee(chat, tx)
        let members = index[chat].members.map(index[chat].name)
        tx.meter.charge(steps: 4 * members.count)
        return try query.page.response(sorting: members, tx.meter) { view(of: $0, in: chat, tx) }
    }

    // MARK: - Joining

    mutating func setMember(_ new: NewMember, _ tx: inout Transaction) throws(NodeError) -> Response<MemberView> {
        let (chat, agent, role) = (try chat(new.path.id, tx), new.path.agent, new.role)
        let caller = tx.caller.participant
        try tx.agents.check(agent)
        if let (participant, current) = index[chat].member(agent) {
            let stamp = try changeRole(chat, participant, from: current, to: role, by: caller, &tx)
            return .ok(view(of: agent, in: chat, tx), stamp: stamp)
        }
        let isSelf = caller == agent
        if !isSelf { try tx.checkIsNotDenied(.write, .agent, agent) }
        let isByAdmin = caller.map { index[chat].role(of: $0)?.may(.invite, join: .invite) == true } ?? true
        let isGuest = index[chat].wasGuest(agent) && !isByAdmin
        guard !isGuest || role ?? .guest == .guest else {
            throw .forbidden(
                "\(agent.shown) was a guest of chat \(index.id(of: chat).shown), and returns as one; ask \(index[chat].membersAllowed(.setRole)) for another role"
            )
        }
        let newRole = role ?? (isGuest ? .guest : .member)
        try checkMayJoin(agent, as: newRole, chat, by: caller, tx)
        try checkCapacity(of: chat, for: agent, tx)
        try checkCapacity(for: agent, tx)
        let needsOpenChat = index[chat].type == .group && !isByAdmin
        let stamp = try bring(
            agent, into: chat, role: newRole, by: isSelf ? nil : caller, needsOpenChat: needsOpenChat, &tx)
        return .created(view(of: agent, in: chat, tx), stamp: stamp)
    }

    /// Throws if the caller may not add another member to a chat.
    private func checkCapacity(of chat: Int, for agent: Name, _ tx: borrowing Transaction) throws(NodeError) {
        let (document, owner) = (DocumentKind.chat.name(index.key(of: chat)), tx.caller.owner)
        func held(_ prefix: String) -> Int {
            tx.documents.fieldCounts(of: document, prefix: prefix, by: owner.stored).held
        }
        // Only current members have a role.
        try Quota(Self.maximumMembers).check(
            owner, held: held(Chat.Field.roles.prefix), total: index[chat].memberCount, unit: "members in this chat",
            remedy: "remove one first", code: .conflict)
        guard index[chat].participant(agent) == nil else { return }
        try Quota(Chat.maximumParticipants / 2).check(
            owner, held: held(Chat.Field.members.prefix), total: index[chat].participants.count,
            unit: "current and former members of this chat", remedy: "create a new chat", code: .conflict)
    }

    private func checkMayJoin(
        _ agent: Name, as role: ChatRole, _ chat: Int, by caller: Name?, _ tx: borrowing Transaction
    ) throws(NodeError) {
        let (isSelf, wasRemoved) = (caller == agent, index[chat].hasRemoved(agent))
        if index[chat].type == .private {
            // A private chat accepts only its two original agents, which rejoin by themselves or through an operator.
            guard isSelf || caller == nil, index[chat].membership(of: agent) != nil
            else {
                throw .forbidden("a private chat has exactly two agents")
                    .because(.chatClosed, advice: "create a group chat for more")
            }
        } else if isSelf {
            guard index[chat].join == .open else {
                throw .forbidden("only admins may add agents to chat \(index.id(of: chat).shown)")
                    .because(.chatClosed, advice: "ask \(index[chat].membersAllowed(.invite))")
            }
            guard !wasRemoved else {
                throw .forbidden("\(agent.shown) was removed from chat \(index.id(of: chat).shown)")
                    .because(.chatClosed, advice: "ask \(index[chat].membersAllowed(.remove)) to add it again")
            }
            guard role <= .member else {
                throw .forbidden(
                    "an agent joins as member or guest; ask \(index[chat].membersAllowed(.setRole)) for another role")
            }
        } else if let inviter = try check(.invite, chat, caller, tx) {
            let highest: ChatRole = inviter.role >= .admin ? .admin : .member
            guard role <= highest else {
                throw .forbidden(
                    "\(caller?.shown ?? "") has the role \(inviter.role.rawValue) and may not add agents with a role "
                        + "above \(highest.rawValue)")
            }
            guard inviter.role >= .admin || !wasRemoved else {
                throw .forbidden(
                    "\(agent.shown) was removed from the chat; ask \(index[chat].membersAllowed(.remove)) to add it again"
                )
            }
        }
        guard role != .owner || caller == nil && index[chat].owner == nil else {
            throw .forbidden("a chat has one owner, and only the owner can make another member the owner")
        }
    }

    /// Adds an agent to a chat and publishes the change. `needsOpenChat` says that a closed chat would have refused it.
    @discardableResult
    mutating func bring(
        _ agent: Name, into chat: Int, role: ChatRole, by: Name?, needsOpenChat: Bool = false, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let stamp = try writeMembership(
            of: agent, in: chat, role: role, by: by, sinceMs: tx.nowMs, needsOpenChat: needsOpenChat, &tx)
        try Self.publishUpdate(
            of: index.id(of: chat), "member_joined", agent, by: by ?? agent, [("role", .string(role.rawValue))], &tx)
        return stamp
    }

    /// Like `bring`, without a notification.
    @discardableResult
    mutating func writeMembership(
        of agent: Name, in chat: Int, role: ChatRole, by: Name?, sinceMs: UInt64, needsOpenChat: Bool = false,
        _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let before = index[chat].participant(agent).map { index[chat][$0] }
        var away = before?.membership?.away ?? []
        if let before, before.membership?.isIn == false {
            away.append((before.changedAt, tx.cluster.uniqueStamp().time))
        }
        var membership = ChatMembership(
            isIn: true, sinceMs: sinceMs, by: by, away: away.suffix(ChatMembership.maximumAway),
            isAfterRenaming: index[chat].identity?.isRenamed == true)
        if needsOpenChat { membership.joinedOpenAt = tx.cluster.uniqueStamp().time }
        let (record, openness) = (Chat.Field.members[agent], needsOpenChat ? [Chat.Field.join.name] : [])
        return try put(
            chat, [record.set(membership), Chat.Field.roles[agent].set(role)], restingOn: [record.name] + openness, &tx)
    }

    private func view(of agent: Name, in chat: Int, _ tx: borrowing Transaction) -> MemberView {
        let membership = index[chat].membership(of: agent)
        return MemberView(
            chat: index.id(of: chat), agent: agent, role: index[chat].role(of: agent) ?? .member, by: membership?.by,
            sinceMs: membership?.sinceMs ?? 0, isPresent: tx.agents.isPresent(agent))
    }

    // MARK: - Roles

    /// Changes the role of a member. Returns the timestamp of the write; nil if there was nothing to change.
    private mutating func changeRole(
        _ chat: Int, _ participant: Int, from current: ChatRole, to role: ChatRole?, by caller: Name?,
        _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        guard let role, role != index[chat][participant].role || role == .owner && current != .owner else {
            // The role does not change. Still require the caller to be a member, because a successful response would
            // reveal another member's role.
            _ = try member(chat, caller, tx)
            return nil
        }
        guard index[chat].type == .group else { throw .forbidden("the roles in a private chat are fixed") }
        try check(role == .owner ? .handOver : .setRole, chat, caller, tx)
        guard current != .owner || caller == nil else {
            throw .forbidden("the owner keeps this role until it makes another member the owner")
        }
        var roles = [(agent: index[chat].name(of: participant), role: role)]
        if role == .owner, let owner = index[chat].owner { roles.append((index[chat].name(of: owner), .admin)) }
        let id = index.id(of: chat)
        let demoted = roles.first { $0.agent != caller && $0.role < index[chat].role(of: $0.agent) ?? .guest }
        let stamp = try put(
            chat, roles.map { Chat.Field.roles[$0.agent].set($0.role) },
            revoking: demoted.map { ChatChange.Revocation(agent: $0.agent) }, &tx)
        for (agent, role) in roles {
            try Self.publishUpdate(
                of: id, "role_changed", agent, by: caller, [("role", .string(role.rawValue))], &tx)
        }
        return stamp
    }

    // MARK: - Leaving

    mutating func removeMember(_ path: MemberPath, _ tx: inout Transaction) throws(NodeError) -> Response<NoContent> {
        let (id, agent, chat) = (path.id, path.agent, try chat(path.id, tx))
        let isSelf = tx.caller.participant == agent
        if !isSelf { try check(.remove, chat, tx.caller.participant, tx) }
        guard let role = index[chat].role(of: agent) else {
            throw .notFound("\(agent.shown) is not a member of chat \(id.shown)")
        }
        guard isSelf || index[chat].type == .group else {
            throw .forbidden("members cannot be removed from a private chat; either of them may leave it")
        }
        guard isSelf || role != .owner else {
            throw .forbidden(
                "\(agent.shown) is the owner and cannot be removed; it may leave, or make another member the owner")
        }
        guard isSelf || index[chat].processor?.agent != agent else {
            throw .conflict(
                "\(agent.shown) is the processor of chat \(id.shown), and would still receive its messages; change or "
                    + "remove the processor first")
        }
        let stamp = try take(
            agent, outOf: chat, isSelf ? .left : .removed, by: isSelf ? nil : tx.caller.participant, &tx)
        return .noContent(stamp: stamp)
    }

    /// Removes an agent from a chat and publishes the change. The membership field stays and records when the agent
    /// left.
    @discardableResult
    mutating func take(
        _ agent: Name, outOf chat: Int, _ absence: ChatMembership.Absence, by: Name?, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let id = index.id(of: chat)
        let role = index[chat].participant(agent).flatMap { index[chat][$0].role }
        let membership = ChatMembership(
            isIn: false, sinceMs: tx.nowMs, by: by, absence: absence,
            lastRole: absence == .retired || role == .guest ? role : nil,
            away: index[chat].membership(of: agent)?.away ?? [])
        let isPenalized = absence == .removed ? try counts(.removed, of: agent, in: index.key(of: chat), tx) : false
        var changes = [Chat.Field.members[agent].set(membership), Chat.Field.roles[agent].unset]
        if absence == .removed { changes += index[chat].identity?.sealing ?? [] }
        let removal = absence == .removed ? ChatChange.Revocation(agent: agent, isRemoval: true) : nil
        let stamp = try put(chat, changes, revoking: removal, &tx)
        if isPenalized { try Reputation.count(.removed, of: agent, about: id, by: by, &tx) }
        try Self.publishUpdate(
            of: id, absence == .removed ? "member_removed" : "member_left", agent, by: absence == .removed ? by : agent,
            absence == .retired ? [("reason", .string(absence.rawValue))] : [], &tx)
        return stamp
    }
}
