import Access
import CRDT
import Engine
import JSON
import ServiceKit

/// In a retry or a fork, replaces a definer whose access was revoked with the same subject's valid credential.
struct DefinerReplacement: JSONRecord {
    var revoked = Author()
    var current = Author()

    static let fields: [JSONField<Self>] = [
        .required("revoked", \.revoked, .record), .required("current", \.current, .record),
    ]
}

extension ExecutionTerms {
    /// The subjects stay the same, and so does `key`.
    func applying(_ replacements: [DefinerReplacement]) -> ExecutionTerms {
        var terms = self
        for replacement in replacements {
            terms.definers = terms.definers.map { $0 == replacement.revoked ? replacement.current : $0 }
        }
        return terms
    }
}

extension Workflows {
    /// Throws 503 while this node cannot tell.
    mutating func hasLostAccess(_ author: Author, _ tx: borrowing Transaction) throws(NodeError) -> Bool {
        do throws(NodeError) { _ = try authors.caller(author, tx) } catch {
            guard error.category != .notReady else { throw error }
            return true
        }
        return false
    }

    /// The replacements with which an execution can be retried, or forked by `forker`.
    ///
    /// - Throws: 403 if a definer whose access was revoked has none.
    mutating func replacements(for execution: Execution, forker: Author? = nil, _ tx: borrowing Transaction)
        throws(NodeError) -> [DefinerReplacement]
    {
        var found: [DefinerReplacement] = []
        for revoked in execution.terms.definers where try hasLostAccess(revoked, tx) {
            let candidates =
                try currentDefiners(of: execution, ofAnyVersion: forker != nil, tx) + [forker].compactMap { $0 }
            let same = candidates.filter { $0.subject == revoked.subject && $0.account == revoked.account }
            var current: Author?
            for candidate in same where current == nil {
                if try !hasLostAccess(candidate, tx) { current = candidate }
            }
            guard let current else {
                throw .forbidden(
                    "the access of \(revoked.name.shown), who defined execution \(execution.id.shown), was revoked; "
                        + "put the same workflow again with a valid token of that name, or start a new execution")
            }
            found.append(DefinerReplacement(revoked: revoked, current: current))
        }
        return found
    }

    /// The callers who last defined the workflows of an execution and of its ancestors.
    ///
    /// A retry lends their rights to its starter, so it needs the same version: the holder of a stolen token may have
    /// written another. A fork lends none.
    private mutating func currentDefiners(of execution: Execution, ofAnyVersion: Bool, _ tx: borrowing Transaction)
        throws(NodeError) -> [Author]
    {
        var definers: [Author] = []
        var next: Execution? = execution
        for _ in 0...execution.terms.depth {
            guard let member = next else { break }
            let name = member.terms.workflow
            if ofAnyVersion || isStored(member.workflow, as: name, tx),
                let owner = try Ownership(of: .workflow, name, tx)
            {
                definers.append(owner.author)
            }
            guard let parent = member.parent?.execution else { break }
            next = try find(parent, for: .node, tx)
        }
        return definers
    }
}
