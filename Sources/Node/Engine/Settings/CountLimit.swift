import CRDT

/// A limit on the number of items of one kind, which owners share under a `Quota`. `--limit NAME=COUNT` changes it.
///
/// A service lists its limits in its `Declarations`. If each item is a document, the engine then counts them, refuses
/// the write that would create one too many, and reports the level. A service that counts other items itself calls
/// `Transaction.checkCapacity(_:for:held:total:)`, and implements `Service.levels`.
package struct CountLimit: Sendable {
    package typealias Filter = @Sendable (_ document: String, borrowing DocumentMap) -> Bool

    /// A plural in snake case.
    package let name: String
    package let standard: Int
    /// The highest value that an operator may set.
    package let ceiling: Int
    /// The kinds of documents that count. Empty if the service counts.
    let kinds: [DocumentKind]
    /// Whether a document still counts, for items whose document stays for a while after their deletion.
    let isLive: Filter?
    private let action: String

    /// - Parameters:
    ///   - ceiling: By default ten times `standard`.
    ///   - remedy: The way back from the limit, as an instruction to the client.
    package init(
        _ name: String, _ standard: Int, ceiling: Int? = nil, of kinds: [DocumentKind] = [], remedy: String,
        where isLive: Filter? = nil
    ) {
        (self.name, self.standard, self.ceiling) = (name, standard, ceiling ?? 10 * standard)
        (self.kinds, action, self.isLive) = (kinds, remedy, isLive)
    }

    var unit: String { name.split(separator: "_").joined(separator: " ") }

    package func value(_ settings: NodeSettings) -> Int { settings.countLimits[name] ?? standard }

    func remedy(_ settings: NodeSettings) -> String { level(used: 0, settings).remedy }

    package func level(used: Int, _ settings: NodeSettings) -> Level {
        let limit = value(settings)
        return Level(name: name, used: used, limit: limit, remedy: action, canBeRaised: limit < ceiling)
    }
}
