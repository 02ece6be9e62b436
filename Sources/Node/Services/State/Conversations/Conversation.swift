import CRDT
import Context
import Engine
import JSON
import ServiceKit
import Work

/// The fields with which a request chooses among the conversations of all callers.
struct OwnerChoice: JSONRecord {
    private var task: Name?, owner: Name?

    static let fields: [JSONField<Self>] = [
        .ifSet(
            "for_task", \.task, .anyName, "A task that the caller works on. It uses the conversations of its starter."),
        .ifSet(
            "owner", \.owner, .name, "Another caller, or `operator`. It needs a grant for `context conversations.>`."),
    ]

    var isForTask: Bool { task != nil }

    func validate() throws(NodeError) {
        if task != nil, owner != nil { throw .invalid(field: "owner", "send either owner or for_task") }
    }

    /// The owner, and for a worker the conversation of its task. `verb` is `read` or `write`.
    ///
    /// - Throws: 403 if the caller may use none of that owner's conversations.
    func resolve(to verb: Grant.Verb, _ tx: inout Transaction) throws(NodeError) -> (
        owner: ConversationOwner, ofTask: Name?
    ) {
        if let task {
            return try tx.with(Tasks.self) { try TaskConversations.conversation(of: task, &$0.registry, $1) }
        }
        let own = ConversationOwner(tx.caller)
        let chosen = owner.map { ConversationOwner(name: $0 == Owner.operator.name ? "" : $0) } ?? own
        if chosen != own {
            try tx.check([Self.all(to: verb)])
        } else if !Self.coversAll(to: verb, tx) {
            try tx.check([verb == .read ? .use(.task) : .start()])
        }
        return (chosen, nil)
    }

    private static func all(to verb: Grant.Verb) -> Need { .all(verb, .context, "conversations.>") }

    /// Whether the caller has the grant for the conversations of all owners.
    static func coversAll(to verb: Grant.Verb, _ tx: borrowing Transaction) -> Bool {
        (try? tx.check([all(to: verb)])) != nil
    }
}

/// A conversation as a request names it.
struct ConversationName: JSONRecord {
    private(set) var id: Name = "", choice = OwnerChoice()

    static let fields: [JSONField<Self>] = [
        .required("id", \.id, .name(bytes: 1...256), "The conversation's id. Each caller has its own ids."),
        .inline(\.choice),
    ]
}

/// A conversation that the caller of a request may use.
struct Conversation {
    let keys: StoredKeys
    /// The callers of a conversation without an owner, if the next write has to store them.
    private(set) var unstoredCallers: [Name]?

    /// `verb` is `read` or `write`.
    init(_ name: ConversationName, to verb: Grant.Verb, _ tx: inout Transaction) throws(NodeError) {
        let id = name.id
        let (owner, ofTask) = try name.choice.resolve(to: verb, &tx)
        let (owned, ownerless) = (
            ConversationPlace.keys(of: id, ownedBy: owner), ConversationPlace.keys(of: id, ownedBy: nil)
        )
        var search = UnownedConversations { $0 == id }
        let callers = ownerless.isEmpty(tx) || !owned.isEmpty(tx) ? [] : try search.callers(of: id, tx)
        keys = callers.contains(owner) ? ownerless : owned
        if callers.contains(owner), keys.stamp(of: UnownedConversations.callersKey, tx) == nil {
            unstoredCallers = callers.map(\.name).sorted()
        }
        try tx.checkIsNotDenied(verb, .context, keys.namespace)
        guard !name.choice.isForTask || ofTask == id || Self.isOpen(keys, to: verb, tx) else {
            throw .forbidden("the conversation \(id.shown) is that of other agents").because(
                .grantMissing,
                advice: "start the task with this conversation_id, or ask an operator for the grants `read context "
                    + "conversations.>` and `write context conversations.>`")
        }
    }

    /// Whether a worker may use a conversation that the owner has not named: one that is new, or that only it has written.
    static func isOpen(_ keys: StoredKeys, to verb: Grant.Verb, _ tx: borrowing Transaction) -> Bool {
        if OwnerChoice.coversAll(to: verb, tx) { return true }
        return keys.names(tx).allSatisfy {
            $0 == UnownedConversations.callersKey || keys.writer(of: $0, tx) == tx.caller.owner
        }
    }
}
