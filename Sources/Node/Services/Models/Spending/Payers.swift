import Engine
import JSON

/// The agents whose budgets and limits a model call counts toward: those who have started its work, in order, and then the
/// caller. Each appears once, so an agent that starts work for itself pays once.
///
/// Tasks and executions store their starters when they are created, so deleting a parent does not remove a payer.
package struct Payers: Hashable, Sendable, JSONRepresentable {
    package private(set) var names: [Name] = []

    package static let jsonType = JSONType<[Name]>.list(of: .anyName).converting(
        read: { Payers($0) }, write: { $0.names })

    package init(_ names: [Name] = []) {
        for name in names where !self.names.contains(name) { self.names.append(name) }
    }

    /// A client that acts as `agent`. The subject of its credential pays too, or it could choose a name without a budget.
    package init(subject: Name, isAuthenticated: Bool, agent: Name?) {
        let subject = subject.isEmpty ? Owner.operator.name : subject
        self.init((isAuthenticated && subject != Owner.operator.name ? [subject] : []) + [agent ?? subject])
    }

    package init(_ caller: Caller, as agent: Name? = nil) {
        self.init(
            subject: Name(caller.rights.subject), isAuthenticated: caller.isAuthenticated, agent: agent ?? caller.agent)
    }

    package static func + (a: Payers, b: Payers) -> Payers { Payers(a.names + b.names) }
}
