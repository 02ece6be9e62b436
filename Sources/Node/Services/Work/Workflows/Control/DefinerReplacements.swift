import Access
import CRDT
import Engine
import JSON
import ServiceKit

extension ExecutionTerms {
    /// The subjects stay the same, and so does `key`.
    func applying(_ replacements: [DefinerReplacement]) -> ExecutionTerms {
        var terms = self
        for replacement in replacements {
            if terms.author == replacement.revoked { terms.author = replacement.current }
            terms.definers = terms.definers.map { $0 == replacement.revoked ? replacement.current : $0 }
        }
        return terms
    }
}

extension Author {
    fileprivate func isSameSubject(as other: Author) -> Bool { subject == other.subject && account == other.account }
}

/// Replaces the definers who have lost their access, in a retry or a fork.
enum DefinerReplacements {
    /// Throws 503 while this node cannot tell.
    static func hasLostAccess(_ author: Author, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> Bool
    {
        do throws(NodeError) { _ = try executions.authors.caller(author, tx) } catch {
            guard error.category != .notReady else { throw error }
            return true
        }
        return false
    }

    /// The replacements with which a retry runs on the rights that the authors of an execution have now.
    ///
    /// - Parameter caller: The author who makes a call again, or who requests the retry.
    /// - Throws: 403 if a definer whose access was revoked has none.
    static func replacements(
        toRetry execution: Execution, by caller: Author?, _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError) -> [DefinerReplacement]
    {
        guard tx.cluster.has(.ownedWork) else { return try replacements(for: execution, &executions, tx) }
        let terms = execution.terms
        var inherited: [DefinerReplacement]?
        if let parent = execution.parent?.execution {
            inherited = try executions.find(parent, for: .node, tx)?.rounds.replacements
        }
        let (parents, stored) = (terms.applying(inherited ?? []), try storedDefiner(of: execution, &executions, tx))
        var found: [DefinerReplacement] = []
        for (old, ofParent) in zip([terms.author] + terms.definers, [parents.author] + parents.definers) {
            guard !found.contains(where: { $0.revoked == old }) else { continue }
            let isCallers = terms.call == nil ? terms.parent == nil && old == terms.author : old == terms.definer
            let candidates = [old == terms.definer ? stored : nil, isCallers ? caller : nil, ofParent].compactMap { $0 }
            for candidate in candidates where candidate.isSameSubject(as: old) {
                // The starter also pays, under the name of its agent.
                guard old != terms.author || old.agent == candidate.agent,
                    try !hasLostAccess(candidate, &executions, tx)
                else {
                    continue
                }
                if candidate != old { found.append(DefinerReplacement(revoked: old, current: candidate)) }
                break
            }
        }
        return try found + replacements(for: execution, after: found, &executions, tx)
    }

    /// The caller who last defined the workflow of an execution, unless it has another version now.
    private static func storedDefiner(
        of execution: Execution, _ executions: inout Executions, _ tx: borrowing Transaction
    ) throws(NodeError)
        -> Author?
    {
        let name = execution.terms.workflow
        return executions.definitions.isStored(execution.workflow, as: name, tx)
            ? try Ownership(of: .workflow, name, tx)?.author : nil
    }

    /// The replacements for the definers whose access was revoked, with which an execution can be retried, or forked by
    /// `forker`. The definers in `known` need none.
    ///
    /// - Throws: 403 if one has no replacement.
    static func replacements(
        for execution: Execution, forker: Author? = nil, after known: [DefinerReplacement] = [],
        _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError) -> [DefinerReplacement]
    {
        var found: [DefinerReplacement] = []
        for revoked in execution.terms.definers where try hasLostAccess(revoked, &executions, tx) {
            guard !known.contains(where: { $0.revoked == revoked }) else { continue }
            let candidates =
                try currentDefiners(of: execution, ofAnyVersion: forker != nil, &executions, tx)
                + [forker].compactMap { $0 }
            let same = candidates.filter { $0.isSameSubject(as: revoked) }
            var current: Author?
            for candidate in same where current == nil {
                if try !hasLostAccess(candidate, &executions, tx) { current = candidate }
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
    private static func currentDefiners(
        of execution: Execution, ofAnyVersion: Bool, _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError) -> [Author]
    {
        var definers: [Author] = []
        var next: Execution? = execution
        for _ in 0...execution.terms.depth {
            guard let member = next else { break }
            let name = member.terms.workflow
            if ofAnyVersion || executions.definitions.isStored(member.workflow, as: name, tx),
                let owner = try Ownership(of: .workflow, name, tx)
            {
                definers.append(owner.author)
            }
            guard let parent = member.parent?.execution else { break }
            next = try executions.find(parent, for: .node, tx)
        }
        return definers
    }
}
