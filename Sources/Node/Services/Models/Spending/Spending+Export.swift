import CRDT
import Engine
import JSON
import ServiceKit

extension Spending {
    package static let exports: [ExportRule] = [
        prices(.price), prices(.lockedPrice), budgets(.budget), budgets(.lockedBudget),
        ExportRule.exportOnly(.ledger, .credits).with {
            $0.parent = { ledger, _ in
                guard let (period, budget) = ledger.key.splitAtSlash else { return nil }
                return period.text.dropping(prefix: "execution ").map { DocumentKind.execution.name(Name($0)) }
                    ?? SettingDocument(.budgets, key: budget).name
            }
        },
        .omitted(.budgetSlots, "each cluster divides the budgets among its own nodes"),
        .exportOnly(.earlierSpend, .credits), .exportOnly(.spend, .credits),
    ]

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
