import CRDT
import Engine
import JSON
import ModelAPI
import ServiceKit
import Spending

extension DocumentKind {
    /// A `Limit`, by `LimitScope.key`.
    static let modelLimit = DocumentKind(rawValue: "model_limit")
    static let lockedModelLimit = DocumentKind(rawValue: "locked_model_limit")
    /// A `Permit`, by an id that its node chose.
    static let modelPermit = DocumentKind(rawValue: "model_permit")
}

extension SettingKind {
    static let limits = SettingKind("model_limits", .modelLimit, locked: .lockedModelLimit, remedy: "delete some")
}

/// The calls that a limit covers.
struct LimitScope: Sendable, CustomStringConvertible {
    enum Kind: String, CaseIterable, Sendable { case cluster, agent, model, provider }

    let kind: Kind
    /// Empty for the cluster.
    let name: Name

    init(_ kind: Kind, _ name: Name) { (self.kind, self.name) = (kind, name) }

    init?(key: Name) {
        guard let (word, name) = SettingDocument(.limits, key: key).subject.splitAtSlash,
            let kind = Kind(rawValue: word.text)
        else { return nil }
        self.init(kind, name)
    }

    var key: Name { "\(kind.rawValue)/\(name)" }
    var description: String { kind == .cluster ? "the cluster" : "\(kind.rawValue) \(name.shown)" }
}

/// The most requests to providers, over all nodes that can reach each other.
struct Limit: JSONRecord {
    static let stored = Stored(.modelLimit, "terms", jsonType)

    var concurrency: Int?, requestsPerMinute: Int?, tokensPerMinute: Int?

    static let fields: [JSONField<Self>] = [
        .ifSet(
            "concurrency", \.concurrency, .integer(1...100_000),
            "The maximum number of concurrent calls. Further calls wait."),
        .ifSet(
            "requests_per_minute", \.requestsPerMinute, .integer(1...100_000),
            "The maximum number of calls in any 60 seconds. Further calls get 429 with `Retry-After`."),
        .ifSet(
            "tokens_per_minute", \.tokensPerMinute, .integer(1...1 << 40),
            "The maximum number of tokens in any 60 seconds. A call waits if running calls may use the rest."),
    ]

    static func of(key: Name, _ tx: borrowing Transaction) throws(NodeError) -> Limit? {
        try SettingDocument(.limits, key: key).read(stored, tx)
    }

    private var amounts: [Int?] { [concurrency, requestsPerMinute, tokensPerMinute] }

    func exceeds(_ other: Limit) -> Bool { zip(amounts, other.amounts).contains { $0 ?? 0 > $1 ?? .max } }

    var hasRate: Bool { requestsPerMinute != nil || tokensPerMinute != nil }

    func validate() throws(NodeError) {
        guard concurrency == nil, !hasRate else { return }
        throw .invalid(field: "concurrency", "set concurrency, requests_per_minute or tokens_per_minute")
    }
}

/// Cluster-wide limits on concurrency and rate.
///
/// A call to which a limit applies writes a *permit*, and one coordinator grants the permits in the order of their
/// stamps. The call's node marks the permit when the call ends, and deletes it once it has left the rate window. All
/// state is in these documents, so a new coordinator continues at once. Each side of a partition has its own
/// coordinator, and does not count the running calls of absent nodes.
struct Limits: Sendable {
    enum Decision: Sendable {
        case waiting
        case granted(tokens: Int)
        case refused(NodeError)
    }

    private struct Terms: JSONRecord {
        static let stored = Stored(.modelPermit, "terms", jsonType)

        /// The keys of its limits.
        var limits: [Name] = [], estimate = GatewayFrame.Estimate()

        static let fields: [JSONField<Self>] = [
            .required("limits", \.limits, .list(of: .anyName)), .field("estimate", \.estimate, .record),
        ]

        /// The tokens to grant if finished calls have left this many. A capped call takes half, so that another can
        /// run beside it. If that is very short, it is better refused until the window has moved on.
        func tokens(left: Int, of limit: Int) -> Int {
            let all = estimate.tokens(length: estimate.outputTokens).total
            guard estimate.needsCap, all > left else { return all }
            func half(_ tokens: Int) -> Int { (tokens - estimate.inputTokens) / (2 * estimate.choices) }
            let length = max(half(left), min(half(limit), LengthCap.comfortable), LengthCap.shortest)
            return min(all, estimate.tokens(length: length).total)
        }
    }

    private struct Verdict: JSONRecord {
        static let stored = Stored(.modelPermit, "verdict", jsonType)

        var atMs: UInt64 = 0, tokens = 0
        /// Nil if the permit is granted.
        var refusal: String?, retrySeconds: Int?

        static let fields: [JSONField<Self>] = [
            .required("at", \.atMs, .integer(0...1 << 48)), .ifSet("refusal", \.refusal, .text),
            .ifSet("retry", \.retrySeconds, .count), .field("tokens", \.tokens, .integer(0...1 << 52)),
        ]
    }

    private struct Permit: Sendable {
        /// The tokens that the call has used, once it has ended.
        static let used = Stored<Int>(.modelPermit, "used", .integer(0...1 << 52))

        let terms: Terms, stamp: HybridTimestamp, node: ReplicaID
        var verdict: Verdict?
        let used: Int?

        var grantedMs: UInt64? { verdict?.refusal == nil ? verdict?.atMs : nil }
    }

    /// The calls that count against one limit.
    private struct Tally {
        var running = 0, requests = 0
        /// The tokens of finished calls, and those that running calls may still use.
        var tokens = 0, heldTokens = 0
        var oldestMs = UInt64.max

        mutating func add(_ permit: Permit, isRunning: Bool, nowMs: UInt64) {
            if isRunning { running += 1 }
            guard let atMs = permit.grantedMs, atMs + Limits.windowMs > nowMs else { return }
            (requests, oldestMs) = (requests + 1, min(oldestMs, atMs))
            let count = permit.used ?? permit.verdict?.tokens ?? 0
            if isRunning {
                heldTokens = min(heldTokens + count, 1 << 60)
            } else {
                tokens = min(tokens + count, 1 << 60)
            }
        }
    }

    private static let windowMs: UInt64 = 60_000
    /// After this long, the coordinator deletes the permits of an absent node.
    private static let orphanMs: UInt64 = 3_600_000

    private var permits: [Name: Permit] = [:]
    private var undecided: Set<Name> = []
    /// The permits of this node's calls that have not ended.
    private var own: Set<Name> = []
    /// Whether a waiting permit may have become grantable.
    var hasChanged = false

    var permitCount: Int { permits.count }

    // MARK: - At the call's node

    /// The keys of the limits that exist for these scopes.
    static func applying(to scopes: [LimitScope], _ tx: borrowing Transaction) -> [Name] {
        Set(scopes.flatMap { SettingKind.limits.documents(for: $0.key, tx) }.map(\.key)).sorted()
    }

    /// Requests a permit, and returns its id.
    mutating func request(_ limits: [Name], for estimate: GatewayFrame.Estimate, _ tx: inout Transaction)
        throws(NodeError) -> Name
    {
        try tx.cluster.checkWritable()
        let id = Name("\(tx.cluster.uniqueStamp())")
        try tx.set(Terms.stored, in: id, to: Terms(limits: limits, estimate: estimate))
        own.insert(id)
        return id
    }

    func decision(on id: Name) -> Decision {
        guard let verdict = permits[id]?.verdict else { return .waiting }
        return verdict.refusal.map { .refused(NodeError(.rateLimited, $0, retrySeconds: verdict.retrySeconds)) }
            ?? .granted(tokens: verdict.tokens)
    }

    /// Ends a permit. Pass nil for `tokens` if no provider was called, so that it does not count toward a rate.
    mutating func release(_ id: Name, tokens: Int?, _ tx: inout Transaction) throws(NodeError) {
        guard own.remove(id) != nil, tx.documents.exists(DocumentKind.modelPermit.name(id)) else { return }
        var hasRate = false
        for key in permits[id]?.terms.limits ?? [] where try Limit.of(key: key, tx)?.hasRate == true {
            hasRate = true
        }
        if let tokens, hasRate {
            try tx.set(Permit.used, in: id, to: min(tokens, 1 << 52))
        } else {
            try tx.put(DocumentKind.modelPermit.name(id), [.remove])
        }
    }

    // MARK: - At every node

    /// Reads a permit. Returns whether it may need `end`, because no call at this node uses it.
    mutating func load(_ id: Name, _ tx: borrowing Transaction) throws(NodeError) -> Bool {
        let fields = tx.documents.fields(of: DocumentKind.modelPermit.name(id))
        (permits[id], hasChanged) = (nil, true)
        undecided.remove(id)
        guard let terms = try Terms.stored.value(in: fields),
            let field = fields.first(where: { $0.name == Terms.stored.name })
        else { return false }
        let permit = Permit(
            terms: terms, stamp: field.stamp, node: tx.cluster.node(of: field.stamp.replica),
            verdict: try Verdict.stored.value(in: fields), used: try Permit.used.value(in: fields))
        permits[id] = permit
        if permit.verdict == nil { undecided.insert(id) }
        return !own.contains(id)
    }

    /// Removes a permit that no longer counts towards a limit.
    func end(_ id: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        guard let permit = permits[id] else { return .onChange }
        let (isMine, nowMs) = (permit.node == tx.cluster.me, tx.nowMs)
        // The call of this permit was lost in a restart.
        if isMine, permit.used == nil, permit.grantedMs != nil {
            try tx.set(Permit.used, in: id, to: permit.verdict?.tokens ?? 0)
            return .unchanged
        }
        let dueMs =
            isMine ? permit.grantedMs.map { $0 + Self.windowMs } ?? 0 : tx.wallMs(of: permit.stamp) + Self.orphanMs
        guard dueMs <= nowMs else { return NextCheck(atMs: dueMs, isLive: isMine) }
        guard isMine || !tx.cluster.isPresent(permit.node) && Self.isCoordinator(tx) else {
            return NextCheck(atMs: nowMs + Self.windowMs, isLive: true)
        }
        try tx.put(DocumentKind.modelPermit.name(id), [.remove])
        return .onChange
    }

    // MARK: - At the coordinator

    private static func isCoordinator(_ tx: borrowing Transaction) -> Bool {
        tx.cluster.coordinator(of: DocumentKind.modelPermit.rawValue, preferred: nil) == tx.cluster.me
    }

    /// Grants or refuses the waiting permits, oldest first.
    mutating func decide(_ tx: inout Transaction) throws(NodeError) {
        guard hasChanged, !undecided.isEmpty else { return }
        hasChanged = false
        guard Self.isCoordinator(tx) else { return }
        let (present, nowMs) = (tx.cluster.presentNodes, tx.nowMs)
        var tallies: [Name: Tally] = [:], limits: [Name: Limit?] = [:]
        tx.meter.charge(steps: 2 * permits.count)
        for permit in permits.values where permit.grantedMs != nil {
            let isRunning = permit.used == nil && present.contains(permit.node)
            for key in permit.terms.limits {
                tallies[key, default: Tally()].add(permit, isRunning: isRunning, nowMs: nowMs)
            }
        }
        let waiting = undecided.compactMap { id in permits[id].map { (id: id, permit: $0) } }
        for (id, var permit) in waiting.sorted(by: { $0.permit.stamp < $1.permit.stamp })
        where present.contains(permit.node) {
            var applying: [(key: Name, limit: Limit, tally: Tally)] = []
            var tokens = permit.terms.tokens(left: .max, of: .max)
            for key in permit.terms.limits {
                if limits[key] == nil { limits[key] = .some(try Limit.of(key: key, tx)) }
                guard let limit = limits[key] ?? nil else { continue }
                let tally = tallies[key] ?? Tally()
                applying.append((key, limit, tally))
                if let most = limit.tokensPerMinute {
                    tokens = min(tokens, permit.terms.tokens(left: most - tally.tokens, of: most))
                }
            }
            var (verdict, isFull) = (Verdict(atMs: nowMs, tokens: tokens), false)
            for (key, limit, tally) in applying {
                let isHeld = tally.tokens + tally.heldTokens + tokens > limit.tokensPerMinute ?? .max
                isFull = isFull || isHeld || tally.running >= limit.concurrency ?? .max
                if let refusal = Self.refusal(ofTokens: tokens, by: limit, key, tally, nowMs: nowMs) {
                    verdict = refusal
                }
            }
            guard !isFull || verdict.refusal != nil, tx.documents.exists(DocumentKind.modelPermit.name(id)) else {
                continue
            }
            try tx.put(DocumentKind.modelPermit.name(id), [Verdict.stored.set(verdict)])
            permit.verdict = verdict
            permits[id] = permit
            undecided.remove(id)
            guard verdict.refusal == nil else { continue }
            for key in permit.terms.limits { tallies[key, default: Tally()].add(permit, isRunning: true, nowMs: nowMs) }
        }
    }

    private static func refusal(ofTokens tokens: Int, by limit: Limit, _ key: Name, _ tally: Tally, nowMs: UInt64)
        -> Verdict?
    {
        let prefix = "the limit for \(LimitScope(key: key)?.description ?? key.shown) is"
        if let most = limit.tokensPerMinute, tokens > most {
            return Verdict(
                atMs: nowMs,
                refusal:
                    "\(prefix) \(most) tokens per minute, and this call may use \(tokens); shorten it, "
                    + "or lower its length limit")
        }
        let exceeded =
            limit.requestsPerMinute.flatMap { tally.requests >= $0 ? "\($0) requests" : nil }
            ?? limit.tokensPerMinute.flatMap { tally.tokens + tokens > $0 ? "\($0) tokens" : nil }
        return exceeded.map { amount in
            let seconds = Int(min(tally.oldestMs + windowMs - nowMs, windowMs) / 1_000) + 1
            return Verdict(
                atMs: nowMs, refusal: "\(prefix) \(amount) per minute; retry in \(seconds) s", retrySeconds: seconds)
        }
    }
}
