import CRDT
import Engine
import JSON
import ServiceKit

/// Finds the tokens that may have replaced an author's expired one.
package struct TokenSuccessors: Sendable {
    /// The tokens that had not ended, by subject and newest first. They are read on demand.
    private var bySubject: [Name: [Token]]?

    package init() {}

    package mutating func note(_ change: Change) {
        switch change {
        case .document(.access, _), .everything: bySubject = nil
        case .document, .event: break
        }
    }

    /// The author with each valid token of its subject that is newer than its own, the newest first.
    package mutating func find(for author: Author, _ tx: borrowing Transaction) throws(NodeError) -> [Author] {
        guard let id = author.token, let old = try Token(id, tx.documents) else { return [] }
        let nowMs = tx.nowMs
        if bySubject == nil {
            let all = try Token.all(tx.documents)
            tx.meter.charge(steps: 100 * all.count)
            let valid = all.filter { !$0.isOver(atMs: nowMs) }.sorted { $0.createdMs > $1.createdMs }
            bySubject = Dictionary(grouping: valid, by: \.subject)
        }
        let newer = (bySubject?[old.subject] ?? []).filter { $0.createdMs > old.createdMs && !$0.isOver(atMs: nowMs) }
        return newer.map(author.replacingToken)
    }
}
