import CRDT
import Gossip
import JSON

/// Decides who may offer a capability and take its work (docs/reference/access.md#capabilities).
///
/// A manifest says what an agent can do, and its grants say what it may do. Grants are checked when a capability enters a
/// manifest, and again whenever work is given or reported, because a manifest outlives the token that has written it.
extension AgentDirectory {
    /// The tasks that a caller may be given; nil for all.
    package func workScope(of caller: Caller) -> WorkScope? {
        caller.grants?.workScope(for: [.task, .capability])
    }

    /// Whether a worker's grants cover capabilities. A grant for a capability also covers those that an operator has
    /// included in it. The gateway capability needs `write cluster gateway` instead (`checkMayBeGateway`).
    package func covers(_ capabilities: [Name], _ scope: WorkScope) -> Bool {
        capabilities.allSatisfy { name in
            name == Self.gatewaySkill
                || scope.includes(.capability, name, or: self.capabilities(including: name, byOperators: true))
        }
    }

    /// Throws 401 or 403 unless the caller's grants cover the capabilities.
    package func checkMayWork(for capabilities: [Name]) throws(NodeError) {
        guard !capabilities.isEmpty,
            let scope = engine.kernel.currentRequest.caller.grants?.workScope(for: [.capability])
        else { return }
        for name in capabilities where !covers([name], scope) {
            throw engine.kernel.lacking(CapabilityGrant.text(for: name))
        }
    }

    /// Whether an operator has declared that a capability directly includes another.
    package func isOperators(relationOf broader: Name, to name: Name) -> Bool {
        let document = DocumentKind.capability.name(name)
        return Owner(engine.kernel.documents.owner(of: CapabilityField.within(broader), in: document)).isOperator
    }
}

extension Transaction {
    /// Whether the caller's agent is one of the candidates for a task.
    package func isCandidate(_ candidates: EventReaders.Candidates) -> Bool {
        let agent = caller.agent ?? Name(caller.rights.subject)
        return candidates.includes(agent) { engine.kernel.hasSkill($0, agent) }
    }
}
