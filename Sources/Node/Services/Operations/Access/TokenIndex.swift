import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Counts the valid tokens by the owner that has issued them, and finds the ended ones that can be deleted.
///
/// A token stops counting as soon as it is revoked or expires. Its document stays for a week, so that lists and errors
/// can give the reason, and for as long as `Authors` needs it to decide about stored work. It also stays as
/// long as any of its children.
struct TokenIndex: Sendable {
    static let limit = CountLimit("tokens", 10_000, remedy: "revoke unused ones")
    static let keptMs: UInt64 = 7 * 86_400_000
    /// Beyond this number of ended tokens, an owner that issues a token loses its own oldest ended ones.
    private static let maximumEnded = 10_000
    /// Even then they stay for an hour, so that their work at other nodes is known here.
    private static let shortestKeptMs: UInt64 = 3_600_000
    private static let deletionsPerRequest = 256

    private typealias Entry = (owner: Owner, subject: Name, parent: Name?, endMs: UInt64, revokedMs: UInt64?)

    private var valid: [Name: Entry] = [:], ended: [Name: Entry] = [:]
    private var counts: [Owner: Int] = [:]
    /// The ids in `valid` and `ended`.
    private var bySubject: [Name: Set<Name>] = [:]
    /// The same ids by their parent, which may be missing.
    private var children: [Name: Set<Name>] = [:]
    private var stale = StaleDocuments()
    /// No valid token expires before this time.
    private var nextExpiryMs = UInt64.max
    /// When `refresh` is due, even if no token changes.
    private(set) var wake: Instant?

    var count: Int { valid.count }

    mutating func note(_ change: Change) {
        switch change {
        case .document(.access, SignerRecord.key): stale.noteEverything()
        case .document(.access, let key): if let id = key.text.dropping(prefix: Token.prefix) { stale.note(Name(id)) }
        case .everything: stale.noteEverything()
        case .document, .event: break
        }
    }

    mutating func refresh(_ tx: borrowing Transaction) {
        guard !stale.isEmpty || wake.map({ $0 <= tx.now }) == true else { return }
        var (ids, isEverything) = stale.take()
        if isEverything { (self, ids) = (TokenIndex(), Access.names(Token.prefix, tx.documents)) }
        ids += descendants(of: ids)
        let nowMs = tx.nowMs
        if nextExpiryMs <= nowMs {
            ids += valid.filter { $0.value.endMs <= nowMs }.keys
            nextExpiryMs = valid.values.lazy.map(\.endMs).filter { $0 > nowMs }.min() ?? .max
        }
        for id in ids { read(id, nowMs: nowMs, tx.documents) }
        // At most a minute ahead, because the wall clock may be set forward.
        wake = nextExpiryMs == .max ? nil : tx.now.advanced(milliseconds: min(nextExpiryMs - nowMs, 60_000))
    }

    /// The descendants of some tokens, without those tokens.
    private func descendants(of ids: [Name]) -> [Name] {
        var (seen, pending, found) = (Set(ids), ids, [Name]())
        while let id = pending.popLast() {
            for child in children[id] ?? [] where seen.insert(child).inserted {
                pending.append(child)
                found.append(child)
            }
        }
        return found
    }

    private mutating func read(_ id: Name, nowMs: UInt64, _ documents: DocumentMap) {
        if let old = valid[id] ?? ended[id] {
            bySubject[old.subject]?.remove(id)
            if bySubject[old.subject]?.isEmpty == true { bySubject[old.subject] = nil }
            if let parent = old.parent {
                children[parent]?.remove(id)
                if children[parent]?.isEmpty == true { children[parent] = nil }
            }
        }
        if let old = valid.removeValue(forKey: id) {
            counts[old.owner] = counts[old.owner].flatMap { $0 > 1 ? $0 - 1 : nil }
        }
        ended[id] = nil
        guard let token = try? Token(id, documents) else { return }
        let (owner, parent) = (Owner(documents.owner(of: Token.document(id))), token.lineage.parent?.tokenID)
        let entry: Entry = (owner, token.subject, parent, token.endMs, token.revokedMs)
        if let parent { children[parent, default: []].insert(id) }
        bySubject[token.subject, default: []].insert(id)
        guard !token.isOver(atMs: nowMs) else { return ended[id] = entry }
        valid[id] = entry
        counts[entry.owner, default: 0] += 1
        nextExpiryMs = min(nextExpiryMs, entry.endMs)
    }

    /// All tokens of a subject, including the ended ones.
    mutating func all(of subject: Name, _ tx: borrowing Transaction) throws(NodeError) -> [Token] {
        refresh(tx)
        var found: [Token] = []
        for id in bySubject[subject] ?? [] {
            if let token = try Token(id, tx.documents) { found.append(token) }
        }
        return found
    }

    /// The valid tokens of a subject, sorted by id.
    mutating func valid(of subject: Name, _ tx: borrowing Transaction) throws(NodeError) -> [Token] {
        refresh(tx)
        var found: [Token] = []
        // An expired token is valid again if the wall clock is set back.
        for id in (bySubject[subject] ?? []).sorted() where ended[id]?.revokedMs == nil {
            if let token = try Token(id, tx.documents), !token.isOver(atMs: tx.nowMs) { found.append(token) }
        }
        return found
    }

    /// Throws 507 if an owner may not have one more valid token.
    mutating func checkCapacity(for owner: Owner, _ tx: borrowing Transaction) throws(NodeError) {
        refresh(tx)
        try tx.checkCapacity(Self.limit, for: owner, held: counts[owner] ?? 0, total: count)
    }

    /// Throws 507 if the owner of an expired token may not have it again, together with the descendants that it revives.
    mutating func checkCapacity(toRevive id: Name, _ tx: borrowing Transaction) throws(NodeError) {
        refresh(tx)
        var revived = 0
        for descendant in descendants(of: [id]) {
            guard let token = try Token(descendant, tx.documents) else { continue }
            if token.revocation == nil, token.ownUntilMs > tx.nowMs { revived += 1 }
        }
        let owner = Owner(tx.documents.owner(of: Token.document(id)))
        try tx.checkCapacity(Self.limit, for: owner, held: (counts[owner] ?? 0) + revived, total: count + revived)
    }

    /// The ended tokens to delete when `issuer` gets a new one.
    func obsolete(for issuer: Owner, inUse: () -> Set<Name>?, _ tx: borrowing Transaction) -> [Name] {
        guard tx.cluster.clockDoubtMs == nil else { return [] }
        tx.meter.charge(steps: ended.count)
        let (nowMs, excess) = (tx.nowMs, max(0, ended.count + 1 - Self.maximumEnded))
        let mayMissWork =
            tx.cluster.mayBePartitioned || tx.cluster.mayLackRevocations || !tx.cluster.quarantined.isEmpty
        let old = ended.filter { !mayMissWork && $0.value.endMs + Self.keptMs < nowMs }.keys
        guard !old.isEmpty || excess > 0, let needed = inUse().map(needed(by:)) else { return [] }
        func isUnneeded(_ id: Name) -> Bool { !needed.contains(id) && children[id] == nil }
        var found = old.filter(isUnneeded).sorted()
        if found.isEmpty, excess > 0 {
            let own = ended.filter { id, entry in
                entry.owner == issuer && entry.endMs + Self.shortestKeptMs < nowMs && isUnneeded(id)
            }
            found = own.map { ($0.value.endMs, $0.key) }.sorted(by: <).prefix(excess).map(\.1)
        }
        return Array(found.prefix(Self.deletionsPerRequest))
    }

    /// The tokens in use with their ancestors, and for each of their subjects the last that was revoked and the last that
    /// has expired. Deleting any other token changes no decision of `Authors`.
    private func needed(by authors: Set<Name>) -> Set<Name> {
        var (used, pending) = (authors, Array(authors))
        while let id = pending.popLast() {
            if let parent = ended[id]?.parent, used.insert(parent).inserted { pending.append(parent) }
        }
        typealias Latest = [Name: (ms: UInt64, id: Name)]
        let subjects = Set(used.compactMap { ended[$0]?.subject })
        var (revoked, expired) = (Latest(), Latest())
        for (id, entry) in ended where subjects.contains(entry.subject) {
            func note(_ ms: UInt64, in latest: inout Latest) {
                if let known = latest[entry.subject], known > (ms, id) { return }
                latest[entry.subject] = (ms, id)
            }
            if let ms = entry.revokedMs { note(ms, in: &revoked) } else { note(entry.endMs, in: &expired) }
        }
        return used.union(revoked.values.map(\.id)).union(expired.values.map(\.id))
    }
}
