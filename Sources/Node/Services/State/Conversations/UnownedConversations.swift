import CRDT
import Context
import Engine
import JSON
import ServiceKit
import Work

/// Finds the callers of the conversations that were stored without an owner. It serves one request.
///
/// Such a conversation stays in its place, so that the positions in journals remain valid. Its callers are those whose
/// work has used it before its last write. The first of them to write it again stores that list, so a caller who comes
/// later with the same id never joins it.
struct UnownedConversations {
    /// The key that has the names of the callers.
    static let callersKey = "callers"
    /// How many of the latest entries are searched for the tasks that have written them.
    private static let searchedEntries = 100

    /// The conversations that the request concerns.
    private let isWanted: (Name) -> Bool
    private var turns: [Name: [(starter: ConversationOwner, created: HybridTimestamp)]]?

    init(where isWanted: @escaping (Name) -> Bool) { self.isWanted = isWanted }

    /// Empty if there is no such conversation.
    mutating func callers(of id: Name, _ tx: borrowing Transaction) throws(NodeError) -> Set<ConversationOwner> {
        let keys = ConversationPlace.keys(of: id, ownedBy: nil)
        if let stored = try keys.value(of: Self.callersKey, tx)?.elements {
            return Set(stored.compactMap(\.string).map { ConversationOwner(name: Name($0)) })
        }
        let names = keys.names(tx)
        guard let lastWrite = names.compactMap({ keys.stamp(of: $0, tx) }).max() else { return [] }
        if turns == nil {
            turns = tx.reading(Tasks.self) { [isWanted] in TaskConversations.turns(where: isWanted, $0.registry, tx) }
        }
        var found = Set((turns?[id] ?? []).filter { $0.created < lastWrite }.map(\.starter))
        // A function may have chosen the id itself.
        for name in names.filter({ $0.hasPrefix("log/") }).suffix(Self.searchedEntries) {
            let entry = try keys.value(of: name, tx)
            tx.meter.charge(steps: entry?.valueCount ?? 0)
            for task in (entry?["values"]?.elements ?? []).compactMap({ $0["task"]?.string }) {
                if let starter = tx.reading(Tasks.self, { TaskConversations.starter(of: Name(task), $0.registry, tx) })
                {
                    found.insert(starter)
                }
            }
        }
        guard found.isEmpty else { return found }
        return Set(names.map { ConversationOwner(name: keys.writer(of: $0, tx).key) })
    }
}
