import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Issues and revokes tokens.
extension Access {
    /// Stores a token that the server generated, and returns the text for the client. If `principal` is given,
    /// `revoke(for:)` revokes the token together with that principal. Also deletes obsolete tokens.
    ///
    /// The caller's credential becomes the token's parent. With `replacesCaller`, the token gets the parent of the
    /// caller's token instead, so that it outlives that token.
    package mutating func issue(
        _ new: NewToken?, subject: Name, roles: [Name], grants: [String], untilMs: UInt64? = nil,
        isRenewable: Bool = false,
        for principal: Name? = nil, audience: String? = nil, replacesCaller: Bool = false, _ tx: inout Transaction
    ) throws(NodeError) -> String {
        guard let new else { throw .unavailable("tokens need OpenSSL 3 on this machine: apt-get install libssl3") }
        guard (1...LogEntry.maximumByBytes).contains(subject.text.utf8.count) else {
            throw .invalid("a token's subject must have 1 to \(LogEntry.maximumByBytes) bytes")
        }
        guard !Owner.isReserved(subject) || roles.contains("operator") && tx.caller.isOperator else {
            throw .invalid("the subject \(subject) is reserved; choose another one")
        }
        for role in roles where try Role(role, tx.documents) == nil {
            throw .notFound("there is no role \(role.shown); `hypha role list` shows the roles")
        }
        try Self.checkSyntax(of: grants)
        var lineage = try Lineage(try TokenParent(tx.caller), tx.documents)
        if replacesCaller, let replaced = lineage.ancestors.first { lineage = replaced.lineage }
        guard lineage.ancestors.count < Lineage.maximumLength else {
            throw .conflict(
                "a chain has at most \(Lineage.maximumLength) tokens; create this one with an ancestor of your token")
        }
        // Refuse a token that could never be used.
        if let parent = try lineage.rights(tx) {
            _ = try Self.rights(subject, roles: roles, more: grants, tx).narrowed(by: parent, tx.settings)
        }
        let now = tx.nowMs
        try tokens.checkCapacity(for: tx.caller.owner, tx)
        let inUse = { [tokensInUse] () -> Set<Name>? in
            let known = tokensInUse.compactMap { $0() }
            return known.count == tokensInUse.count ? Set(known.joined()) : nil
        }
        for id in tokens.obsolete(for: tx.caller.owner, inUse: inUse, tx) {
            try tx.put(Token.document(id), [.remove])
        }
        typealias Field = Token.Field
        var changes: [DocumentMap.Change] = [
            .create, Field.subject.set(subject), .set(field: Field.digest, value: new.digest), Field.roles.set(roles),
            Field.grants.set(grants), Field.created.set(now),
        ]
        if let parent = lineage.parent { changes.append(Field.parent.set(parent)) }
        if let cutoff = tx.cluster.tokenCutoff { changes.append(Field.cutoff.set(cutoff.id)) }
        if let untilMs { changes.append(Field.until.set(untilMs)) }
        if isRenewable, let untilMs, untilMs > now { changes.append(Field.lifetime.set(untilMs - now)) }
        if let key = new.modelKey { changes.append(.set(field: Field.modelDigest, value: key.digest)) }
        if let principal { changes.append(Field.principal.set(principal)) }
        if let audience { changes.append(Field.audience.set(audience)) }
        changes.append(Field.namesCapabilities.set(true))
        try tx.put(Token.document(Name(new.id)), changes)
        let data: JSONValue = [
            "id": .string(new.id), "subject": .string(subject.text), "roles": roles.json, "grants": .texts(grants),
        ]
        tx.audit("token.created", data)
        return new.text
    }

    /// Throws 400 for a malformed grant.
    static func checkSyntax(of grants: [String]) throws(NodeError) {
        for text in grants { _ = try Grant(text, me: "somebody") }
    }

    static func knownToken(_ id: Name, _ tx: borrowing Transaction) throws(NodeError) -> Token {
        guard let token = try Token(id, tx.documents) else {
            throw .notFound("there is no token \(id.shown); `hypha token list` shows the ids")
        }
        return token
    }

    /// Moves a token's expiry. A revocation has its own field, so it outranks a concurrent renewal.
    mutating func renew(_ id: Name, untilMs: UInt64, _ tx: inout Transaction) throws(NodeError) -> Response<Token> {
        let token = try Self.knownToken(id, tx)
        guard token.revocation == nil else {
            throw .conflict("token \(id.shown) \(token.ending(tx) ?? "was revoked"); create a new one")
        }
        try Self.checkIsOutsideOwnChain(token: id, tx)
        guard untilMs > tx.nowMs else { throw .conflict("expires_at has passed") }
        if token.isOver(atMs: tx.nowMs) {
            try tokens.checkCapacity(toRevive: id, tx)
        }
        // An earlier expiry retires the token, so its holder must not extend it again.
        var retirement = untilMs < token.ownUntilMs ? [Token.Field.lifetime.unset] : []
        let retiredAt = Token.Field.retiredAt
        let limitMs = try retiredAt.value(in: tx.documents.fields(of: Token.document(id), prefix: retiredAt.name))
        if untilMs > limitMs ?? .max {
            guard Self.managesAccess(tx.caller) else {
                throw .forbidden("an operator has shortened token \(id.shown); ask one to prolong it")
            }
            retirement.append(retiredAt.unset)
        } else if untilMs < token.ownUntilMs, Self.managesAccess(tx.caller) {
            retirement.append(retiredAt.set(untilMs))
        }
        let stamp = try tx.put(Token.document(id), [Token.Field.until.set(untilMs)] + retirement)
        tx.audit("token.renewed", ["id": .name(id), "expires_at": .time(untilMs)] as JSONValue)
        return .ok(try Self.knownToken(id, tx), stamp: stamp)
    }

    /// Makes the caller's token valid for its original lifetime from now on.
    static func renewOwnToken(_ tx: inout Transaction) throws(NodeError) -> Response<Token> {
        guard let token = token(of: tx.caller, tx) else {
            throw .conflict("only a token of `hypha token create` can be renewed; send it as Authorization: Bearer")
        }
        guard token.ownUntilMs != .max else { return .ok(token) }
        guard let lifetimeMs = token.lifetimeMs else {
            throw .forbidden("token \(token.id.shown) is not renewable; ask an operator for a new one")
        }
        let untilMs = tx.nowMs + lifetimeMs
        guard untilMs > token.ownUntilMs else { return .ok(token) }
        let stamp = try tx.put(Token.document(token.id), [Token.Field.renewedUntil.set(untilMs)])
        tx.audit("token.renewed", ["id": .name(token.id), "expires_at": .time(untilMs)] as JSONValue)
        return .ok(try knownToken(token.id, tx), stamp: stamp)
    }

    @discardableResult
    package func revoke(_ id: Name, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp {
        try revoke(id, setting: Token.Field.revoked, &tx)
    }

    /// Revokes a token. Its work continues if it has expired and a valid token of its subject has all its rights.
    mutating func revoke(
        sparingSuccessorOf token: Token, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let others = token.untilMs <= tx.nowMs ? try tokens.valid(of: token.subject, tx) : []
        let old = try? token.rights(tx)
        var hasSuccessor = false
        for other in others where other.hasRights(of: token) {
            // Its parent may withhold some of these rights.
            guard let old, let new = try? other.rights(tx) else { continue }
            hasSuccessor = hasSuccessor || new.grants.map { old.grants?.exceeding($0).isEmpty == true } ?? true
        }
        return try revoke(token.id, setting: hasSuccessor ? Token.Field.superseded : Token.Field.revoked, &tx)
    }

    private func revoke(_ id: Name, setting field: Stored<UInt64>, _ tx: inout Transaction) throws(NodeError)
        -> HybridTimestamp
    {
        let subject = try Token(id, tx.documents)?.subject ?? ""
        let stamp = try tx.put(Token.document(id), [field.set(tx.nowMs)])
        tx.audit("token.revoked", ["id": .string(id.text), "subject": .string(subject.text)] as JSONValue)
        return stamp
    }

    /// Revokes all tokens of a principal.
    package func revoke(for principal: Name, _ tx: inout Transaction) throws(NodeError) {
        for token in try Token.all(tx.documents) where token.principal == principal && !token.isRevokedItself {
            try revoke(token.id, &tx)
        }
    }

    /// The token that the caller presented, if any.
    static func token(of caller: Caller, _ tx: borrowing Transaction) -> Token? {
        guard case .token(let id, _)? = caller.identity else { return nil }
        do { return try Token(Name(id), tx.documents) } catch { tx.report(error, while: "token \(id)") }
        return nil
    }

    /// The identity in another service for which the caller's token was issued; nil if there is none.
    package static func principal(of caller: Caller, _ tx: borrowing Transaction) -> Name? {
        token(of: caller, tx)?.principal
    }

    /// For each subject whose tokens are all revoked, the hybrid timestamp of the last revocation.
    @Sendable static func revocations(_ documents: DocumentMap) throws -> [Name: HybridTimestamp] {
        var (ended, accepted) = ([Name: HybridTimestamp](), Set<Name>())
        for token in try Token.all(documents) where !token.isSuperseded {
            guard let revoked = token.revocation?.token,
                let write = documents.write(to: "revoked", of: Token.document(revoked))
            else {
                accepted.insert(token.subject)
                continue
            }
            ended[token.subject] = max(ended[token.subject] ?? write.stamp, write.stamp)
        }
        return ended.filter { !accepted.contains($0.key) }
    }
}
