import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Keeps a caller that is no operator from gaining rights through the tokens and roles that it may change.
extension Access {
    /// Whether the caller manages all tokens, and not only its descendants.
    static func managesAccess(_ caller: Caller) -> Bool { caller.may(.manage, .cluster, "access") }

    /// Whether the caller may list, prolong and revoke a token.
    static func isManaged(_ token: Token, by caller: Caller) throws(NodeError) -> Bool {
        managesAccess(caller) ? true : token.lineage.contains(try TokenParent(caller))
    }

    /// Throws 404 for an unknown token, and 403 for one that the caller does not manage.
    static func managedToken(_ id: Name, _ tx: borrowing Transaction) throws(NodeError) -> Token {
        let token = try knownToken(id, tx)
        guard try isManaged(token, by: tx.caller) else {
            throw .forbidden("token \(id.shown) does not descend from the caller's credential").because(
                .grantMissing, advice: "changing other tokens needs the grant `manage cluster access`")
        }
        return token
    }

    /// Refuses a token for a name that the caller may not use. A subject owns workflows and is charged for its usage,
    /// whatever its grants are.
    mutating func checkMayCreateToken(for subject: Name, _ tx: borrowing Transaction) throws(NodeError) {
        let caller = tx.caller
        guard subject != Name(caller.rights.subject), !caller.may(.act, .agent, subject) else { return }
        let creator = try TokenParent(caller)
        let isUnused = try tokens.all(of: subject, tx).allSatisfy { $0.lineage.contains(creator) }
        guard Self.managesAccess(caller), isUnused else {
            throw .lacking("act agent \(subject.shown)", by: caller.rights.subject.shown)
        }
    }

    /// Refuses a change to the expiry of the caller's own token or of an ancestor.
    static func checkIsOutsideOwnChain(token id: Name, _ tx: borrowing Transaction) throws(NodeError) {
        guard let chain = try chainOfCaller(tx), chain.ancestors.contains(where: { $0.id == id }) else { return }
        throw .forbidden("token \(id.shown) limits the caller's own access; ask an operator to change its expiry")
    }

    /// Refuses a change to a role of the caller's credential or of an ancestor.
    static func checkIsOutsideOwnChain(role: Name, _ tx: borrowing Transaction) throws(NodeError) {
        guard let chain = try chainOfCaller(tx), chain.roles.contains(role) else { return }
        throw .forbidden("the role \(role.shown) limits the caller's own access; ask an operator to change it")
    }

    /// The caller's credential and its ancestors; nil for an operator.
    private static func chainOfCaller(_ tx: borrowing Transaction) throws(NodeError) -> Lineage? {
        tx.caller.isOperator ? nil : try Lineage(try TokenParent(tx.caller), tx.documents)
    }
}
