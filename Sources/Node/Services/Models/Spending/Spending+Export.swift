import CRDT
import Engine
import JSON
import ServiceKit

extension Spending {
    package static let exports: [ExportRule] = [
        prices(.price), prices(.lockedPrice), budgets(.budget), budgets(.lockedBudget),
        ExportRule(.ledger) { try decide(ledger: $0, $1, $2) }.with {
            // A ledger without its budget or its execution would be deleted.
            $0.parent = { ledger in
                guard let (period, budget) = ledger.key.splitAtSlash else { return nil }
                return period.text.dropping(prefix: "execution ").map { DocumentKind.execution.name(Name($0)) }
                    ?? SettingDocument(.budgets, key: budget).name
            }
        },
        .omitted(.budgetSlots, "each cluster divides the budgets among its own nodes"),
        ExportRule(.earlierSpend) { document, _, tx in
            _ = try EarlierCounts.versions.entries(in: document.stored)
            guard tx.keys(of: .spend).isEmpty, !tx.documents.exists(document.name) else {
                return document.isStored(tx) ? .present : .omitted(reason: "the cluster's costs may include these")
            }
            return .write { try document.write(&$0) }
        },
        // The fields are named after the logs that have counted, so they add to those of another cluster.
        ExportRule(.spend) { document, options, tx in
            let higher = try document.filter { field in
                let exported = try SpendCount.jsonType.read(stored: field.value, at: field.name)
                guard let stored = tx.documents.value(of: field.name, in: document.name) else { return true }
                return try SpendCount.jsonType.read(stored: stored, at: field.name).calls < exported.calls
            }
            let reason = "the sum of earlier days may include it"
            let summed = try EarlierCounts.current(tx).through
            guard !document.contents.contains(where: { $0.stamp <= summed }) else { return .omitted(reason: reason) }
            guard options.isFromThisCluster(document), tx.documents.exists(document.name) else {
                return .writeOnce(else: reason) { try higher.write(&$0) }
            }
            guard !higher.contents.isEmpty else { return .present }
            // A restore has lost these counts, unless an absent member still adds to them.
            try tx.checkAllMembersArePresent()
            return .write { try higher.write(&$0) }
        },
    ]

    /// A ledger that would be deleted at once counts as present, because every repetition would write it again.
    private static func decide(ledger: ExportedDocument, _ options: ImportOptions, _ tx: borrowing Transaction) throws
        -> ImportDecision
    {
        guard let spending = try Ledger.change(importing: ledger, applied: options.applied, tx) else { return .present }
        let add = ImportDecision.write { try $0.putOrCreate(ledger.name, [spending]) }
        guard let (period, budget) = ledger.key.splitAtSlash else { return add }
        let hasBudget = SettingDocument(.budgets, key: budget).exists(tx)
        if period.text.hasPrefix("execution ") { return hasBudget ? add : .present }
        guard hasBudget else { return add }
        if let end = Allowance.interval(of: period)?.upperBound, end + ledgerKeptMs <= tx.nowMs { return .present }
        guard options.isFromThisCluster(ledger), !options.overwrites else { return add }
        return .omitted(reason: "the budget was reset or restored; --overwrite adds the missing spending")
    }

    private static func prices(_ kind: DocumentKind) -> ExportRule {
        .whole(kind) { _ = try Price.stored.value(in: $0.stored) }
    }

    /// An existing budget keeps its creations, because they decide which shares count.
    private static func budgets(_ kind: DocumentKind) -> ExportRule {
        ExportRule(kind) { document, options, tx in
            _ = try Budget.stored.value(in: document.stored)
            let (exists, terms) = (tx.documents.exists(document.name), Budget.stored.name)
            let isSame = document.isStored(tx) { $0 != terms }
            return options.decide(exists: exists, isSame: isSame) { tx in
                try Slots.createIfMissing(&tx)
                try document.filter { !exists || $0.name == terms }.write(&tx)
            }
        }
    }
}
