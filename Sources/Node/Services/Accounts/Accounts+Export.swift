import CRDT
import Engine
import JSON
import Kit

extension Accounts {
    /// The only field of an exported account. Its shares belong to nodes, and cannot be copied.
    private static let exportedCredits = Stored<Int>(
        .account, "credits", .integer(Int.min...1_000 * amounts.upperBound))

    package static let exports = [
        ExportRule(.account) { document, _, _ in
            let credits = try exportedCredits.value(in: document.stored) ?? 0
            guard credits > 0 else { return credits == 0 ? .present : .omitted(reason: "it is overdrawn") }
            let reason = "its \(credits) credits have been spent, or other accounts still have them after a restore"
            return .writeOnce(else: reason) { try grant(credits, to: document.key, &$0) }
        }.with {
            $0.selectedWith = { DocumentKind.agent.name($0) }
            $0.prepare = { documents in
                let oldest = documents.names(prefix: "").compactMap { documents.created(Name(bytes: $0).text) }.min()
                return { [try summary(of: $0, documents, oldestWrite: oldest)] }
            }
            $0.events = EventRule()
            $0.events?.omission = { event, _ in
                // Statements read these events, so an unreadable one is refused.
                guard event.view.kind == .bus, event.address.text == topic else { return nil }
                let data = try JSONValue(event.json)["data"] ?? .null
                _ = try Movement.jsonType.read(stored: data.encoded(), at: "of a payment")
                return nil
            }
        },
        ExportRule(.payment) { document, options, tx in
            guard !tx.documents.exists(document.name) else { return .present }
            guard !options.isFromThisCluster(document) else { return .omitted(reason: "its id has expired") }
            // A second copy would be reversed.
            let first = try PaymentRecord.copies.entries(in: document.stored).min { $0.field.stamp < $1.field.stamp }
            return .write { try document.filter { $0.name == first?.field.name }.write(&$0) }
        },
    ]

    /// The credits include the reserved rewards, which the import of each task reserves again.
    ///
    /// A cluster that was restored from an earlier backup lacks the account's last write, and perhaps all of them. It still
    /// has the credits where they came from, so it must recognize its own account by the `oldestWrite` of the export.
    private static func summary(of account: ExportedDocument, _ documents: DocumentMap, oldestWrite: HybridTimestamp?)
        throws -> ExportedDocument
    {
        func total(_ name: String) throws -> Int64 { try documents.counter(name, of: account.name)?.value ?? 0 }
        guard var field = account.contents.max(by: { $0.stamp < $1.stamp }) else { return account }
        let credits = try total("credits") + total(reservedName) - total(releasedName)
        (field.name, field.value) = (exportedCredits.name, Array("\(credits)".utf8))
        var summary = account
        summary.contents = [field]
        if let oldestWrite {
            summary.origins = (account.origins + [oldestWrite]).suffix(ExportedDocument.maximumOrigins)
        }
        return summary
    }

    /// Requests credits from the peers that hold them, as one does if it has imported the account. Throws 503 until they arrive.
    package static func gather(_ amount: Int, of agent: Name, _ tx: inout Transaction) throws(NodeError) {
        let counter = try credits(of: agent, tx)
        guard counter.value >= amount, case let share = counter.share(of: tx.cluster.me), share < amount else { return }
        try ShareRequest(DocumentKind.account.name(agent), [("credits", UInt64(amount) - share)]).askRichestPeer(&tx)
        throw .unavailable("other nodes hold the credits of \(agent.shown); retry, or import at one of them")
    }

    /// The grants have fixed ids, so one of two imports in a partition is reversed like any duplicate payment.
    private static func grant(_ credits: Int, to agent: Name, _ tx: inout Transaction) throws(NodeError) {
        for granted in stride(from: 0, to: credits, by: amounts.upperBound) {
            let terms = PaymentTerms(payee: agent, amount: min(credits - granted, amounts.upperBound), note: "import")
            let id = UUID(digestOf: ["import", agent.text, "\(granted)"])
            try add(terms.amount, to: agent, Reason(.grant, other: nil, terms, id: id), &tx)
            try remember(id, terms, &tx)
        }
    }
}
