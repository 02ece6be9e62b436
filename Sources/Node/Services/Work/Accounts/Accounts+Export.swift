import CRDT
import Engine
import JSON
import ServiceKit

extension Accounts {
    /// The only field of an exported account. It includes the reserved rewards.
    private static let exportedCredits = "credits"

    package static let exports = [
        ExportRule.exportOnly(.account, .credits).with {
            $0.selectedWith = { DocumentKind.agent.name($0) }
            $0.prepare = { documents in { [try summary(of: $0, documents)] } }
        },
        .exportOnly(.payment, .credits),
    ]

    /// Adds up the shares of all nodes. The summary has the stamp of the account's last write.
    private static func summary(of account: ExportedDocument, _ documents: DocumentMap) throws -> ExportedDocument {
        guard var field = account.contents.max(by: { $0.stamp < $1.stamp }) else { return account }
        func total(_ name: String) throws -> Int64 { try documents.counter(name, of: account.name)?.value ?? 0 }
        let credits = try total("credits") + total(reservedName) - total(releasedName)
        (field.name, field.value) = (exportedCredits, Array("\(credits)".utf8))
        var summary = account
        summary.contents = [field]
        return summary
    }
}
