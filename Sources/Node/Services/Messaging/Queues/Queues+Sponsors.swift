import Access
import CRDT
import Engine
import JSON
import ServiceKit

/// The state of the right by which a group refuses publishers.
enum Sponsorship: Equatable, Sendable {
    /// The group drops, or an operator has made it refuse.
    case unneeded
    case valid(token: Name?)
    /// The group is set to refuse, but drops because its sponsor has lost the right.
    case lapsed
}

/// A group refuses publishers on behalf of its *sponsor*, the caller who has chosen `refuse`, and only while that caller
/// may publish all of its events. Each node derives this from the replicated tokens and roles. The stored option stays,
/// so that any consumer with the right can become the next sponsor, for example after its token was replaced.
extension Queues {
    private static let sponsor = Stored<Author>(.group, "sponsor", .record)

    package static func configure(_ services: ServiceDirectory) {
        let queues = services[Self.self]
        services[Access.self].service.tokensInUse.append { queues.service.tokensInUse }
    }

    /// Nil until the groups have been read.
    private var tokensInUse: Set<Name>? {
        guard !stale.isEverything else { return nil }
        return Set(table.groups.values.compactMap { if case .valid(let token) = $0.sponsorship { token } else { nil } })
    }

    private mutating func maySponsor(_ author: Author, _ filter: Filter, _ tx: borrowing Transaction) -> Bool {
        guard let caller = try? authors.caller(author, tx) else { return false }
        return tx.retention.mayRefuse(filter, for: caller)
    }

    mutating func sponsorship(
        of name: String, _ options: GroupOptions, _ filter: Filter, _ tx: borrowing Transaction
    ) -> Sponsorship {
        guard options.whenFull == .refuse,
            tx.documents.value(of: Self.sponsor.name, in: GroupTable.document(name)) != nil
        else { return .unneeded }
        guard let author = try? Self.sponsor.value(of: Name(name), tx) else { return .lapsed }
        return maySponsor(author, filter, tx) ? .valid(token: author.token) : .lapsed
    }

    /// The changes that store a group's options, with the caller as the sponsor if they need one.
    static func storing(_ options: GroupOptions, of name: String, _ tx: borrowing Transaction) -> [DocumentMap.Change] {
        var changes = [storedOptions.set(options)]
        if options.whenFull == .refuse, !tx.caller.isOperator {
            changes.append(sponsor.set(Author(tx.caller, tx)))
        } else if tx.documents.value(of: sponsor.name, in: GroupTable.document(name)) != nil {
            changes.append(sponsor.unset)
        }
        return changes
    }

    /// If a group's sponsorship has lapsed, makes the first of these callers who has the right its sponsor.
    mutating func replaceSponsor(of name: String, from callers: [Caller], _ tx: inout Transaction) throws(NodeError) {
        guard table.groups[name]?.sponsorship == .lapsed, let filter = table.groups[name]?.filter,
            tx.cluster.allows(.write),
            let author = callers.map({ Author($0, tx) }).first(where: { maySponsor($0, filter, tx) })
        else { return }
        try tx.put(GroupTable.document(name), [Self.sponsor.set(author)])
        readGroup(name, &tx)
    }

    /// Like `replaceSponsor`, with the consumers that are connected to this node.
    mutating func findSponsor(of name: String, _ tx: inout Transaction) {
        guard table.groups[name]?.sponsorship == .lapsed,
            let sessions = table.groups[name]?.consumers.consumers.keys.sorted()
        else { return }
        // Two nodes that reject each other's consumers would otherwise replace the sponsor forever.
        let callers = sessions.map { tx.clients.caller(of: $0) }.filter { !Author($0, tx).isDisputed(tx) }
        do { try replaceSponsor(of: name, from: callers, &tx) } catch {
            tx.report(error, while: "group \(name)")
        }
    }
}
