import CRDT
import Engine
import JSON
import Kit

extension Accounts {
    /// The only field of an exported account. Its shares belong to nodes, and cannot be copied.
    private static let exportedCredits = Stored<Int>(
        .account, "credits", .integer(Int.min...1_000 * amounts.upperBound))

    /// The credits that imports have granted, by the log that wrote the oldest document of their cluster.
    private static let importedCredits = Table<Int>(.imported, "from", .integer(0...Int.max))
    private static let importedCreditsKey: Name = "credits"

    package static let exports = [
        ExportRule(.account) { document, _, tx in
            let credits = try exportedCredits.value(in: document.stored) ?? 0
            guard credits > 0 else { return credits == 0 ? .present : .omitted(reason: "it is overdrawn") }
            let reason = "its \(credits) credits have been spent, or other accounts still have them after a restore"
            let sum = importedCredits["\(document.origins.last?.replica ?? ReplicaID(0))"]
            let earlier = try sum.value(of: importedCreditsKey, tx) ?? 0
            // The accounts of two exports overlap if credits were paid in between.
            if let supply = document.supply, credits > supply - earlier,
                tx.documents.value(of: document.key.text, in: document.importRecords) == nil
            {
                return .omitted(
                    reason: "other accounts have got its \(credits) credits from another export; repeat the payments, "
                        + "or import into a new cluster")
            }
            return .writeOnce(else: reason) { tx in
                try grant(credits, to: document, &tx)
                try tx.set(sum, in: importedCreditsKey, to: earlier + min(credits, Int.max - earlier))
            }
        }.with {
            $0.selectedWith = { DocumentKind.agent.name($0) }
            $0.prepare = { documents in
                let addOrigin = originAdder(for: documents)
                // An unreadable account is reported when it is exported.
                let supply = documents.names(prefix: DocumentKind.account.prefix).reduce(Int64(0)) { sum, key in
                    let account = DocumentKind.account.name(Name(bytes: key))
                    return sum &+ max(0, (try? credits(exportedWith: account, documents)) ?? 0)
                }
                return { account in
                    var summary = addOrigin(try Self.summary(of: account, documents))
                    summary.supply = Int(max(0, supply))
                    return [summary]
                }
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
            guard !document.origins.contains(where: { options.applied.covers($0) }) else {
                return .omitted(reason: "the cluster was restored to a time before this payment; repeat it")
            }
            // A second copy would be reversed.
            let first = try PaymentRecord.copies.entries(in: document.stored).min { $0.field.stamp < $1.field.stamp }
            return .write { try document.filter { $0.name == first?.field.name }.write(&$0) }
        }.with {
            $0.prepare = { documents in
                let addOrigin = originAdder(for: documents)
                return { payment in
                    // The grant of an import belongs to this cluster. The next import makes its own.
                    let isOfImport = try PaymentRecord.copies.entries(in: payment.stored)
                        .contains { !$0.value.origins.isEmpty }
                    return isOfImport ? [] : [addOrigin(payment)]
                }
            }
        },
    ]

    /// Adds the stamp of the cluster's oldest document to `ExportedDocument.origins`.
    ///
    /// After a restore, the cluster may lack all writes of an account or a payment. It still has those credits where they
    /// came from, so it must recognize such a document as its own.
    private static func originAdder(for documents: DocumentMap) -> (ExportedDocument) -> ExportedDocument {
        let oldest = documents.names(prefix: "").compactMap { documents.created(Name(bytes: $0).text) }.min()
        return { document in
            var document = document
            if let oldest { document.origins = (document.origins + [oldest]).suffix(ExportedDocument.maximumOrigins) }
            return document
        }
    }

    /// They include the reserved rewards, which the import of each task reserves again.
    private static func credits(exportedWith account: String, _ documents: DocumentMap) throws -> Int64 {
        func total(_ name: String) throws -> Int64 { try documents.counter(name, of: account)?.value ?? 0 }
        return try total("credits") + total(reservedName) - total(releasedName)
    }

    /// The summary has the stamp of the account's last write, so a restored cluster can tell whether its copy is older.
    private static func summary(of account: ExportedDocument, _ documents: DocumentMap) throws -> ExportedDocument {
        guard var field = account.contents.max(by: { $0.stamp < $1.stamp }) else { return account }
        let credits = try Self.credits(exportedWith: account.name, documents)
        (field.name, field.value) = (exportedCredits.name, Array("\(credits)".utf8))
        var summary = account
        summary.contents = [field]
        return summary
    }

    /// Returns if this node can `take` an amount. Throws 409 if the account lacks it, and 503 while it is being requested
    /// from the peers that hold it, as one does if it has imported the account.
    package static func gather(_ amount: Int, of agent: Name, _ tx: inout Transaction) throws(NodeError) {
        let counter = try credits(of: agent, tx)
        try checkBalance(of: agent, covers: amount, counter, tx)
        guard case let share = counter.share(of: tx.cluster.me), share < amount else { return }
        try ShareRequest(DocumentKind.account.name(agent), [("credits", UInt64(amount) - share)]).askRichestPeer(&tx)
        throw .unavailable("other nodes hold the credits of \(agent.shown); retry, or import at one of them")
    }

    /// The grants have fixed ids, so one of two imports in a partition is reversed like any duplicate payment.
    private static func grant(_ credits: Int, to account: ExportedDocument, _ tx: inout Transaction) throws(NodeError) {
        let agent = account.key
        for granted in stride(from: 0, to: credits, by: amounts.upperBound) {
            let terms = PaymentTerms(payee: agent, amount: min(credits - granted, amounts.upperBound), note: "import")
            let id = UUID(digestOf: ["import", agent.text, "\(granted)"])
            try add(terms.amount, to: agent, Reason(.grant, other: nil, terms, id: id), &tx)
            try remember(id, terms, origins: account.origins, &tx)
        }
    }
}
