import CRDT
import JSON

/// The type of a SEMP event.
package enum SEMPType: UInt8, CaseIterable {
    case proposal, ready, test, reward, penalty

    /// The name on the wire.
    package var word: StaticString {
        switch self {
        case .proposal: "proposal"
        case .ready: "ready"
        case .test: "test"
        case .reward: "reward"
        case .penalty: "penalty"
        }
    }

    /// Whether events of this type raise or lower signals. If such an event names no signal, it inherits those of its
    /// ancestors or its scope.
    var adjustsSignals: Bool { self == .reward || self == .penalty }

    /// The type that a scanned string names.
    init?(_ value: JSONScanner.Value, _ bytes: RawSpan) {
        if JSONText.matches(value, "reward", bytes) {
            self = .reward
        } else if JSONText.matches(value, "proposal", bytes) {
            self = .proposal
        } else if JSONText.matches(value, "ready", bytes) {
            self = .ready
        } else if JSONText.matches(value, "test", bytes) {
            self = .test
        } else if JSONText.matches(value, "penalty", bytes) {
            self = .penalty
        } else {
            return nil
        }
    }
}

/// The ranges of a SEMP event's fields in its JSON. Accepting, replicating and reading all use this scanner.
struct SEMPFields: ~Copyable {
    enum Name: Int, CaseIterable {
        case id, type, scope, traceID, agentID, parentIDs, payload
        // The node sets the remaining fields, replacing any values from the client.
        case timestamp, origin, replica, seq, stamp, signals
        /// The reward factor configured on the signal, if a reward specifies none.
        case alpha
        case rankingClock

        @inline(__always) var word: StaticString {
            switch self {
            case .id: "id"
            case .type: "type"
            case .scope: "scope"
            case .traceID: "trace_id"
            case .agentID: "agent_id"
            case .parentIDs: "parent_ids"
            case .payload: "payload"
            case .timestamp: "timestamp"
            case .origin: "origin"
            case .replica: "replica"
            case .seq: "seq"
            case .stamp: "stamp"
            case .signals: "signals"
            case .alpha: "alpha"
            case .rankingClock: "ranking_clock"
            }
        }
    }

    /// The payload fields that affect signals.
    struct Payload: Sendable {
        var pattern: JSONScanner.Value?
        var action: JSONScanner.Value?
        var value: JSONScanner.Value?
        /// The field is named `α`; the spelling `alpha` is accepted as a fallback.
        var greekAlpha: JSONScanner.Value?
        var latinAlpha: JSONScanner.Value?
        var lambda: JSONScanner.Value?

        var alpha: JSONScanner.Value? { greekAlpha ?? latinAlpha }
        var alphaName: StaticString { greekAlpha == nil ? "payload.alpha" : "payload.α" }

        /// The rates that the payload sets for a signal; nil if one of them is out of range.
        func rates(_ bytes: RawSpan) -> SignalRates? {
            func number(_ value: JSONScanner.Value?) -> Double? {
                value.flatMap { $0.kind == .number ? JSONText.double(bytes, $0.range) : nil }
            }
            let (alpha, lambda) = (number(alpha), number(lambda))
            guard alpha.map({ (0.001...1_000).contains($0) }) ?? true,
                lambda.map({ (0.001...Signal.maximumLambda).contains($0) }) ?? true
            else { return nil }
            return SignalRates(alpha: alpha, lambda: lambda)
        }

        /// The operation that an event of this type applies to each signal. `own` is the signal's configured reward
        /// factor.
        func operation(of type: SEMPType, _ bytes: RawSpan, own: Double?) -> SignalOperation {
            func number(_ value: JSONScanner.Value?) -> Double? {
                value.flatMap { $0.kind == .number ? JSONText.double(bytes, $0.range) : nil }
            }
            return switch type {
            case .proposal, .ready, .test:
                if let rates = rates(bytes), rates != SignalRates() { .tune(rates) } else { .touch }
            case .reward: .reward(gain: (number(value) ?? 0) * (number(alpha) ?? own ?? Signal.defaultAlpha))
            case .penalty: .penalty(loss: abs(number(value) ?? 0))
            }
        }
    }

    private var known: InlineArray<15, JSONScanner.Value?> = .init(repeating: nil)
    /// The offset of the key `timestamp`, which ends the client's fields in a stored event.
    private(set) var timestampKey = 0
    private(set) var payload = Payload()
    /// The length of `parent_ids`, and whether any entry is not a string of 1 to 256 bytes.
    private(set) var parentCount = 0
    private(set) var hasBadParent = false
    /// Unknown fields, which are preserved.
    private(set) var extras: [(key: JSONScanner.Value, value: JSONScanner.Value)] = []

    subscript(name: Name) -> JSONScanner.Value? { known[name.rawValue] }

    /// Scans `bytes`, which must be a single JSON object.
    init(_ bytes: RawSpan) throws(NodeError) { try read(bytes) }

    init() {}

    /// The list `parent_ids`; nil if it is missing or empty.
    var parents: JSONScanner.Value? { parentCount > 0 ? self[.parentIDs] : nil }

    /// The reading that the accepting node has stored; 0 if there is none. Release 0.3.0 kept a client's field of this name,
    /// which then precedes `timestamp`.
    func rankingClock(_ bytes: RawSpan) -> UInt64 {
        guard let value = self[.rankingClock], value.range.lowerBound > timestampKey, value.range.count < 20 else {
            return 0
        }
        var reading: UInt64 = 0
        for offset in value.range {
            let digit = bytes.unsafeLoad(fromByteOffset: offset, as: UInt8.self) &- UInt8(ascii: "0")
            guard digit < 10 else { return 0 }
            reading = reading &* 10 &+ UInt64(digit)
        }
        return reading <= OutcomeCounter.maximumReading ? reading : 0
    }

    /// The ids in a list of parents, with nil for each string that is not a valid id.
    static func ids(in parents: JSONScanner.Value, _ bytes: RawSpan) -> [UUID?] {
        var ids: [UUID?] = []
        JSONScanner.eachString(in: parents.range, bytes) { ids.append(UUID(bytes.extracting($0.inner))) }
        return ids
    }

    // Scans the event. This is not part of the initializer, because the closure would mutate a copy of `self` there.
    private mutating func read(_ bytes: RawSpan) throws(NodeError) {
        try JSONScanner.oneObject(bytes, "an event") { (scanner) throws(JSONError) in try read(&scanner, bytes) }
    }

    /// Scans the object at the scanner's position.
    @inline(never) mutating func read(_ scanner: inout JSONScanner, _ bytes: RawSpan) throws(JSONError) {
        try scanner.enterObject(bytes)
        // Nodes write the fields in this order, and so do most clients. Expecting a key is cheaper than looking it up.
        try expect(.id, &scanner, bytes)
        try expect(.type, &scanner, bytes)
        try expect(.scope, &scanner, bytes)
        try expect(.traceID, &scanner, bytes)
        try expect(.agentID, &scanner, bytes)
        try expect(.parentIDs, &scanner, bytes)
        try expect(.payload, &scanner, bytes)
        try expect(.timestamp, &scanner, bytes)
        if self[.timestamp] != nil {
            try expect(.origin, &scanner, bytes)
            try expect(.replica, &scanner, bytes)
            try expect(.seq, &scanner, bytes)
            try expect(.stamp, &scanner, bytes)
            try expect(.signals, &scanner, bytes)
            try expect(.rankingClock, &scanner, bytes)
        }
        while let key = try scanner.nextKey(bytes) {
            guard let name = Self.name(key, bytes) else {
                try extras.append(key, try scanner.value(bytes))
                continue
            }
            guard case .none = known[name.rawValue] else { throw JSONError.twice(key) }
            try readValue(name, keyStart: key.range.lowerBound, &scanner, bytes)
        }
        if extras.count > 1 { try JSONText.checkDistinct(extras, bytes) }
    }

    /// Scans the next field if it has this name. Transparent, because the compiler has to see the name as a constant.
    @_transparent private mutating func expect(
        _ name: Name, _ scanner: inout JSONScanner, _ bytes: RawSpan
    ) throws(JSONError) {
        if let start = scanner.skip(key: name.word, bytes) { try readValue(name, keyStart: start, &scanner, bytes) }
    }

    @_transparent private mutating func readValue(
        _ name: Name, keyStart: Int, _ scanner: inout JSONScanner, _ bytes: RawSpan
    ) throws(JSONError) {
        switch name {
        case .payload: known[name.rawValue] = try readPayload(&scanner, bytes)
        case .parentIDs: known[name.rawValue] = try readParents(&scanner, bytes)
        default:
            if case .timestamp = name { timestampKey = keyStart }
            known[name.rawValue] = try scanner.value(bytes)
        }
    }

    private mutating func readParents(_ scanner: inout JSONScanner, _ bytes: RawSpan) throws(JSONError)
        -> JSONScanner.Value
    {
        guard try scanner.peek(bytes) == .array else { return try scanner.value(bytes) }
        return try scanner.array(bytes) { (scanner) throws(JSONError) in
            let parent = try scanner.value(bytes)
            parentCount += 1
            if parent.kind != .string || !(1...256).contains(parent.inner.count) { hasBadParent = true }
        }
    }

    private mutating func readPayload(_ scanner: inout JSONScanner, _ bytes: RawSpan) throws(JSONError)
        -> JSONScanner.Value
    {
        guard try scanner.peek(bytes) == .object else { return try scanner.value(bytes) }
        return try scanner.object(bytes) { (scanner, key) throws(JSONError) in try payloadMember(key, &scanner, bytes) }
    }

    @inline(__always) private mutating func payloadMember(
        _ key: JSONScanner.Value, _ scanner: inout JSONScanner, _ bytes: RawSpan
    ) throws(JSONError) {
        let value = try scanner.value(bytes)
        func note(_ slot: inout JSONScanner.Value?) throws(JSONError) {
            guard slot == nil else {
                throw JSONError.twice(key)
            }
            slot = value
        }
        // Fast path: the keys below are 2 to 7 bytes long, so most other keys are rejected by their length.
        guard key.isLoose || (2...7).contains(key.inner.count) else { return }
        if JSONText.matches(key, "pattern", bytes) {
            try note(&payload.pattern)
        } else if JSONText.matches(key, "action", bytes) {
            try note(&payload.action)
        } else if JSONText.matches(key, "value", bytes) {
            try note(&payload.value)
        } else if JSONText.matches(key, "α", bytes) {
            try note(&payload.greekAlpha)
        } else if JSONText.matches(key, "alpha", bytes) {
            try note(&payload.latinAlpha)
        } else if JSONText.matches(key, "lambda", bytes) || JSONText.matches(key, "λ", bytes) {
            try note(&payload.lambda)
        }
    }

    @inline(never) private static func name(escaped key: JSONScanner.Value, _ bytes: RawSpan) -> Name? {
        Name.allCases.first { JSONText.matches(key, $0.word, bytes) }
    }

    @inline(__always) private static func name(_ key: JSONScanner.Value, _ bytes: RawSpan) -> Name? {
        guard !key.isLoose else { return name(escaped: key, bytes) }
        // Literal keys let the compiler use integer comparisons.
        switch key.inner.count {
        case 2: return JSONText.matches(key, "id", bytes) ? .id : nil
        case 3: return JSONText.matches(key, "seq", bytes) ? .seq : nil
        case 4: return JSONText.matches(key, "type", bytes) ? .type : nil
        case 5:
            if JSONText.matches(key, "scope", bytes) { return .scope }
            if JSONText.matches(key, "alpha", bytes) { return .alpha }
            return JSONText.matches(key, "stamp", bytes) ? .stamp : nil
        case 6: return JSONText.matches(key, "origin", bytes) ? .origin : nil
        case 7:
            if JSONText.matches(key, "payload", bytes) { return .payload }
            if JSONText.matches(key, "replica", bytes) { return .replica }
            return JSONText.matches(key, "signals", bytes) ? .signals : nil
        case 8:
            if JSONText.matches(key, "trace_id", bytes) { return .traceID }
            return JSONText.matches(key, "agent_id", bytes) ? .agentID : nil
        case 9: return JSONText.matches(key, "timestamp", bytes) ? .timestamp : nil
        case 10: return JSONText.matches(key, "parent_ids", bytes) ? .parentIDs : nil
        case 13: return JSONText.matches(key, "ranking_clock", bytes) ? .rankingClock : nil
        default: return nil
        }
    }
}
