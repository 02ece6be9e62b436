import CRDT
import Engine
import JSON
import ServiceKit

/// Replicates the signers that a node has stopped trusting, so that the work of their authors stops (`Authors`).
///
/// A signer is a key of `--jwks`, a certificate authority, or a flag that gives anonymous clients the role `agent`.
/// Nodes may trust different signers, so a node cannot distinguish a removed signer from one that it never knew. Each
/// node therefore records its own signers, and compares them with the record after every change and every start.
///
/// | field of the document | value |
/// |---|---|
/// | a signer | the time at which a node stopped trusting it, in milliseconds |
/// | `node/<name>` | the signers that this node trusts |
struct SignerRecord: Sendable {
    static let key: Name = "signers"
    private static let document = DocumentKind.access.name(key)
    private static let nodes = Table(.access, "node", .list(of: .text))

    private var removed: Set<String> = []
    /// True once a client has been authenticated through a signer. Before that, no work depends on a signer, so nothing
    /// is recorded.
    private var isNeeded = false
    private var isStale = true

    /// Returns the name of the flag that gives an anonymous client the role `agent`; nil for other clients. The flag is
    /// treated like a signing key, so that turning it off stops the background work that such clients started.
    static func signer(ofAnonymous identity: Credential.Identity, _ settings: NodeSettings) -> String? {
        switch identity {
        case .loopback where settings.anonymous == .agent: "--anonymous"
        case .network where settings.networkAnonymous == .agent: "--network-anonymous"
        default: nil
        }
    }

    private static func trusted(_ settings: NodeSettings) -> Set<String> {
        Set(settings.signers.values.joined()).union(
            [.loopback, .network].compactMap { signer(ofAnonymous: $0, settings) })
    }

    /// Whether some node has stopped trusting a signer that this node does not trust either.
    static func isRemoved(_ signer: String, _ tx: borrowing Transaction) -> Bool {
        !trusted(tx.settings).contains(signer) && isRemovedAnywhere(signer, tx)
    }

    static func isRemovedAnywhere(_ signer: String, _ tx: borrowing Transaction) -> Bool {
        tx.documents.value(of: signer, in: document) != nil
    }

    /// When a node stopped trusting a signer, in milliseconds; nil if none has.
    static func removalMs(of signer: String, _ documents: DocumentMap) throws(NodeError) -> UInt64? {
        try Stored<UInt64>(.access, signer, .count).value(in: documents.fields(of: document, prefix: signer))
    }

    mutating func noteUse(of identity: Credential.Identity, _ tx: borrowing Transaction) {
        guard !isNeeded else { return }
        if case .statement = identity { isNeeded = true }
        isNeeded = isNeeded || Self.signer(ofAnonymous: identity, tx.settings) != nil
        isStale = isStale || isNeeded
    }

    mutating func noteChange(removing signers: Set<String>) {
        removed.formUnion(signers)
        isStale = true
    }

    mutating func write(_ tx: inout Transaction) {
        guard isStale else { return }
        defer { (removed, isStale) = ([], false) }
        do throws(NodeError) {
            let (field, trusted) = (Self.nodes[Name(tx.settings.name)], Self.trusted(tx.settings))
            let stored = try field.value(of: Self.key, tx)
            let recorded = Set(stored ?? [])
            let now = JSONValue.number(Int(tx.nowMs)).encoded()
            var changes = removed.union(recorded).subtracting(trusted).sorted().map {
                DocumentMap.Change.set(field: $0, value: now)
            }
            if recorded != trusted, isNeeded || stored != nil {
                changes.append(field.set(trusted.sorted()))
                changes += trusted.subtracting(recorded).sorted().map { .unset(field: $0) }
            }
            if !changes.isEmpty { try tx.putOrCreate(Self.document, changes) }
        } catch {
            tx.report(error, while: "work that was signed with a removed key continues")
        }
    }
}
