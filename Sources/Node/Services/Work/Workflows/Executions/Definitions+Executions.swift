import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension Definitions {
    /// The definition with which an execution began.
    mutating func workflow(of terms: ExecutionTerms, _ tx: borrowing Transaction) throws(NodeError) -> Workflow {
        guard let definition = terms.definition else {
            return try workflow(terms.workflow, version: terms.version, tx).1
        }
        return try workflow(brought: definition, version: terms.version, tx.meter)
    }

    /// The definer of the workflow that a step of `parent` names.
    static func definer(ofChild name: Name, of parent: Execution, _ tx: borrowing Transaction) throws(NodeError)
        -> Author
    {
        guard let owner = try Ownership(of: .workflow, name, tx) else { return Author() }
        let stored = parent.terms.call == nil ? try Ownership(of: .workflow, parent.terms.workflow, tx) : nil
        // The stored workflow of the parent's name may be another caller's, if the request contained the definition.
        let definedAt = stored?.author.account == parent.terms.definer.account ? stored?.definedAt : nil
        try owner.checkIsExpected(name, by: parent.terms.definer, at: min(parent.created, definedAt ?? parent.created))
        return owner.author
    }
}
