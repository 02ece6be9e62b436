import CRDT
import Engine
import JSON
import ServiceKit

extension Accounts {
    /// The only field of an exported account. Its shares belong to nodes, and cannot be copied.
    private static let exportedCredits = Stored<Int>(
        .account, "credits", .integer(Int.min...1_000 * amounts.upperBound))

    private typealias Supply = ExportedDocument.Supply

    /// The credits that imports have granted, by the log that identifies the cluster that has created them.
    private static let importedCredits = Table(.imported, "from", Supply.jsonType)
    private static let importedCreditsKey: Name = "credits"

    package static let exports = [
        ExportRule(.account) { try decide(account: $0, $1, $2) }.with {
            $0.selectedWith = { DocumentKind.agent.name($0) }
            $0.warning = { document, _ in
                guard document.supply.isEmpty, try exportedCredits.value(in: document.stored) ?? 0 > 0 else {
                    return nil
                }
                return "was exported by 0.2.0, so its credits could exist twice if this cluster gets another export "
                    + "or a backup of that one; in that case, use exports of this release"
            }
            $0.prepare = { documents in
                let (origin, supply) = (oldestStamp(in: documents), try Self.supply(in: documents))
                return { account in
                    var summary = try Self.summary(of: account, documents).adding(origin: origin)
                    summary.supply = supply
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
                let origin = oldestStamp(in: documents)
                return { payment in
                    // The grant of an import belongs to this cluster. The next import makes its own.
                    let isOfImport = try PaymentRecord.copies.entries(in: payment.stored)
                        .contains { !$0.value.origins.isEmpty }
                    return isOfImport ? [] : [payment.adding(origin: origin)]
                }
            }
        },
    ]

    private static func decide(account: ExportedDocument, _ options: ImportOptions, _ tx: borrowing Transaction) throws
        -> ImportDecision
    {
        let credits = try exportedCredits.value(in: account.stored) ?? 0
        guard credits > 0 else { return credits == 0 ? .present : .omitted(reason: "it is overdrawn") }
        // Release 0.2.0 has exported no supply. Then only the log of the account's last write identifies its cluster.
        let supply =
            account.supply.isEmpty
            ? account.contents.map { Supply(Int.max, from: HybridTimestamp(time: 1, replica: $0.stamp.replica)) }
            : account.supply
        let (sums, uncovered) = try draw(credits, from: supply.filter { !options.applied.covers($0.origin) }, tx)
        // `writeOnce` compares these with the cluster's copy.
        let isKnown =
            account.hasImportRecord(tx) || options.isFromThisCluster(account)
            || account.origins.contains { options.applied.covers($0) }
        guard uncovered == 0 || isKnown else {
            return .omitted(
                reason:
                    "its \(credits) credits would exceed those of its cluster, because other accounts have them from "
                    + "another export or from a backup; repeat the later payments and grants, or import into a new cluster"
            )
        }
        let reason = "its \(credits) credits have been spent, or other accounts of this cluster still have them"
        return .writeOnce(else: reason) { tx in
            try grant(credits, to: account.key, origins: account.origins + sums.map(\.origin), &tx)
            for sum in sums { try tx.set(importedCredits["\(sum.origin.replica)"], in: importedCreditsKey, to: sum) }
        }
    }

    /// Takes credits from the parts of a supply that earlier imports have left. The accounts of two exports overlap if
    /// credits were paid in between, so only these sums keep an import from creating credits.
    ///
    /// - Returns: The new entries of `importedCredits`, and the credits for which nothing was left.
    private static func draw(_ credits: Int, from supply: [Supply], _ tx: borrowing Transaction) throws
        -> (sums: [Supply], uncovered: Int)
    {
        var (sums, rest) = ([Supply](), credits)
        for part in supply where rest > 0 {
            var sum =
                try importedCredits["\(part.origin.replica)"].value(of: importedCreditsKey, tx)
                ?? Supply(0, from: part.origin)
            guard case let amount = min(rest, part.credits - sum.credits), amount > 0 else { continue }
            sum.credits += amount
            rest -= amount
            sums.append(sum)
        }
        return (sums, rest)
    }

    /// The credits of all accounts. Those that no import has brought count as this cluster's own, and come last.
    private static func supply(in documents: DocumentMap) throws -> [Supply] {
        guard let own = oldestStamp(in: documents) else { return [] }
        // An unreadable account is reported when it is exported.
        let total = documents.names(prefix: DocumentKind.account.prefix).reduce(Int64(0)) { sum, key in
            let account = DocumentKind.account.name(Name(bytes: key))
            return sum &+ max(0, (try? credits(exportedWith: account, documents)) ?? 0)
        }
        let sums = try importedCredits.entries(in: documents.fields(of: DocumentKind.imported.name(importedCreditsKey)))
        let imported = sums.map(\.value).filter { $0.origin.replica != own.replica }.sorted { $0.origin < $1.origin }
            .prefix(ExportedDocument.maximumOrigins - 1)
        return Array(imported) + [Supply(imported.reduce(Int(max(0, total))) { max(0, $0 - $1.credits) }, from: own)]
    }

    /// Identifies the cluster in `ExportedDocument.origins`.
    ///
    /// After a restore, the cluster may lack all writes of an account or a payment. It still has those credits where they
    /// came from, so it must recognize such a document as its own.
    private static func oldestStamp(in documents: DocumentMap) -> HybridTimestamp? {
        documents.names(prefix: "").compactMap { documents.created(Name(bytes: $0).text) }.min()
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
    private static func grant(_ credits: Int, to agent: Name, origins: [HybridTimestamp], _ tx: inout Transaction)
        throws(NodeError)
    {
        for granted in stride(from: 0, to: credits, by: amounts.upperBound) {
            let terms = PaymentTerms(payee: agent, amount: min(credits - granted, amounts.upperBound), note: "import")
            let id = UUID(digestOf: ["import", agent.text, "\(granted)"])
            try add(terms.amount, to: agent, Reason(.grant, other: nil, terms, id: id), &tx)
            try remember(id, terms, origins: origins, &tx)
        }
    }
}

extension ExportedDocument {
    fileprivate func adding(origin: HybridTimestamp?) -> Self {
        var document = self
        if let origin { document.origins = (origins + [origin]).suffix(Self.maximumOrigins) }
        return document
    }
}
