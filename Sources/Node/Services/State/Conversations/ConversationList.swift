import CRDT
import Context
import Engine
import JSON
import ServiceKit
import Work

/// A request for the conversations of one owner. It reads the namespaces in the order of their numbers.
struct ConversationList: JSONRecord {
    struct Item: JSONView {
        let id: Name

        static let fields: [JSONField<Self>] = [.computed("id", \.id, .anyName)]
    }

    private struct Position: JSONRecord {
        var namespace = 0
        /// Nil for the end of the namespace.
        var id: Name?

        static let fields: [JSONField<Self>] = [
            .required("namespace", \.namespace, .integer(0...ConversationPlace.namespaceCount)),
            .ifSet("id", \.id, .anyName),
        ]
    }

    private var choice = OwnerChoice(), key: Name?, page = Page<Position>()

    static let fields: [JSONField<Self>] = [
        .inline(\.choice), .ifSet("key", \.key, .name, "Only conversations that have this key."), .inline(\.page),
    ]

    func respond(_ tx: inout Transaction) throws(NodeError) -> Response<[Item]> {
        let (owner, ofTask) = try choice.resolve(to: .read, &tx)
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        var search = UnownedConversations { _ in true }
        var (found, stop) = ([Position](), Position?.none)
        let first = page.cursor.map { $0.namespace + ($0.id == nil ? 1 : 0) } ?? 0
        for number in min(first, ConversationPlace.namespaceCount)..<ConversationPlace.namespaceCount {
            let namespace = ConversationPlace.namespace(number)
            guard (try? tx.checkIsNotDenied(.read, .context, namespace)) != nil else { continue }
            var isOwned: [Name: Bool] = [:]
            for name in StoredKeys(in: namespace, prefix: "").names(tx) {
                guard let parts = ConversationPlace.split(name, ownedBy: owner), key ?? parts.rest == parts.rest else {
                    continue
                }
                isOwned[parts.id] = parts.isOwned || isOwned[parts.id] == true
            }
            for (id, isOwned) in isOwned.sorted(by: { $0.key < $1.key }) {
                if let last = page.cursor?.id, number == first, id <= last { continue }
                if !isOwned, try !search.callers(of: id, tx).contains(owner) { continue }
                let keys = ConversationPlace.keys(of: id, ownedBy: isOwned ? owner : nil)
                guard !choice.isForTask || id == ofTask || Conversation.isOpen(keys, to: .read, tx) else { continue }
                found.append(Position(namespace: number, id: id))
            }
            guard found.count < page.lookahead else { break }
            if tx.meter.isOver(slice) {
                stop = Position(namespace: number)
                break
            }
        }
        return try page.response(of: found, tx.meter, stoppedAt: stop, position: { $0 }) { $0.id.map(Item.init) }
    }
}
