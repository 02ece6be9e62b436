import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension TokenCutoff {
    /// The name under which a token is kept. Its text has the same one after `hyt_`.
    static func name(of id: Name, in tenant: String?) -> String { tenant.map { "\($0).\(id.text)" } ?? id.text }

    /// Whether a token was created without this cut-off, and is not kept.
    func ends(_ token: Token, in tenant: String?) -> Bool {
        token.cutoff != id && !kept.contains(Self.name(of: token.id, in: tenant))
    }
}

extension Token {
    /// Whether a revocation of the cluster key has ended the token. `CutoffSweep` may not have recorded that yet.
    func isCutOff(_ tx: borrowing Transaction) -> Bool {
        tx.cluster.tokenCutoff?.ends(self, in: tx.settings.tenant) ?? false
    }
}

/// Revokes each token that the `TokenCutoff` ends, as soon as this node has both.
///
/// From then on it is like any revoked token: in lists, and after `--replace-keys` has discarded the
/// keyset. If two revocations meet, a token that only one of them has kept is therefore revoked too.
struct CutoffSweep: Sendable {
    private static let tokensPerRun = 256

    /// The cut-off against which all tokens were checked, except those in `changed` and `pending`.
    private var cutoffID: String?
    private var changed = StaleDocuments()
    private var pending: [Name] = []
    private(set) var wake: Instant?

    mutating func note(_ change: Change) {
        guard cutoffID != nil else { return }
        switch change {
        case .document(.access, let key):
            if let id = key.text.dropping(prefix: Token.prefix) { changed.note(Name(id)) }
        case .everything: changed.noteEverything()
        case .document, .event: break
        }
    }

    mutating func run(_ tx: inout Transaction) {
        let current = tx.cluster.tokenCutoff?.id
        guard current != cutoffID || !changed.isEmpty || !pending.isEmpty else { return }
        let (ids, isEverything) = changed.take()
        pending = isEverything || current != cutoffID ? Access.names(Token.prefix, tx.documents) : pending + ids
        cutoffID = current
        for _ in 0..<Self.tokensPerRun {
            guard let id = pending.popLast() else { break }
            do throws(NodeError) { try revokeIfCutOff(id, &tx) } catch { tx.report(error, while: "token \(id)") }
        }
        wake = pending.isEmpty ? nil : tx.now.advanced(milliseconds: 1)
    }

    private func revokeIfCutOff(_ id: Name, _ tx: inout Transaction) throws(NodeError) {
        guard let token = try Token(id, tx.documents), token.isCutOff(tx),
            try Token.Field.revoked.value(in: tx.documents.fields(of: Token.document(id))) == nil
        else { return }
        try tx.put(Token.document(id), [Token.Field.revoked.set(tx.nowMs)])
    }
}
