import CRDT
import JSON

/// The rates of signals that have none of their own, as JSON. Formatting a number costs as much as the rest of a signal.
struct DefaultRates: Sendable {
    fileprivate let alpha = Array(Signal.defaultAlpha.description.utf8)
    fileprivate let lambda: [UInt8]

    init(lambda: Double) { self.lambda = Array(lambda.description.utf8) }
}

extension SignalMap.Entry {
    /// Appends the signal as JSON for clients. `leads` converts the time of its last update to wall time.
    func append(with defaults: DefaultRates, _ leads: Leads, into out: inout [UInt8]) {
        let (scope, pattern) = (scope, pattern)
        // The id is derived from the scope and pattern, so it is the same on every node.
        let scopeHash = XXH64.hash(scope.span.bytes)
        let id = UUID(
            computed: XXH64.hash(pattern.span.bytes, seed: scopeHash),
            XXH64.hash(pattern.span.bytes, seed: ~scopeHash))
        out.append(atMost: 96 + scope.count + pattern.count) { out in
            out.append(constant: "{\"id\":\"")
            id.write(into: &out)
            out.append(constant: "\",\"scope\":\"")
            out.append(copying: scope.span.bytes)
            out.append(constant: "\",\"pattern\":\"")
            out.append(copying: pattern.span.bytes)
            out.append(constant: "\",\"strength\":")
        }
        out.append(json: reading.strength)
        out.append(constant: ",\"last_updated\":\"")
        ISOTime.write(milliseconds: leads.wallMs(atStampMs: reading.lastUpdatedMs), into: &out)
        out.append(constant: "\",\"alpha\":")
        Self.append(rate: rates.alpha, or: defaults.alpha, into: &out)
        out.append(constant: ",\"lambda\":")
        Self.append(rate: rates.lambda, or: defaults.lambda, into: &out)
        out.append(UInt8(ascii: "}"))
    }

    private static func append(rate: Double?, or standard: [UInt8], into out: inout [UInt8]) {
        guard let rate else { return out.append(copying: standard.span.bytes) }
        // A rate is stored in single precision. Widened, 0.9 would be shown as 0.8999999761581421.
        out.append(json: Double(Float(rate).description) ?? rate)
    }
}
