import Access
import Engine
import JSON
import ServiceKit
import Spending

extension Author {
    var payers: Payers { Payers(subject: subject, isAuthenticated: isAuthenticated, agent: agent) }
}

extension ExecutionTerms {
    /// The `Starters` of its steps.
    var starters: Starters {
        get { storedStarters ?? Starters(author.payers) }
        set { storedStarters = newValue == Starters(author.payers) ? nil : newValue }
    }
}
