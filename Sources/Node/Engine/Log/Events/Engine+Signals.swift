import CRDT
import JSON

extension Engine {

    /// Appends a signal as JSON for clients. A nil reading means that the signal has decayed completely; it is shown
    /// with strength 0 at `atMs`.
    package func append(
        signal pattern: [UInt8], in scope: [UInt8], _ reading: Signal.Reading?, atMs: UInt64, into out: inout [UInt8]
    ) {
        // The id is derived from the scope and pattern, so it is the same on every node.
        let scopeHash = XXH64.hash(scope.span.bytes)
        let id = UUID(
            computed: XXH64.hash(pattern.span.bytes, seed: scopeHash),
            XXH64.hash(pattern.span.bytes, seed: ~scopeHash))
        out.append(constant: "{\"id\":\"")
        id.write(into: &out)
        out.append(constant: "\",\"scope\":\"")
        out.append(contentsOf: scope)
        out.append(constant: "\",\"pattern\":\"")
        out.append(contentsOf: pattern)
        out.append(constant: "\",\"strength\":")
        out.append(json: reading?.strength ?? 0)
        out.append(constant: ",\"last_updated\":\"")
        ISOTime.write(milliseconds: documents.leads.wallMs(atStampMs: reading?.lastUpdatedMs ?? atMs), into: &out)
        out.append(constant: "\",\"alpha\":")
        let rates = signals.rates(scope: scope.span.bytes, pattern: pattern.span.bytes, atMs: atMs)
        out.append(json: rates?.alpha.map(Self.asWritten) ?? Signal.defaultAlpha)
        out.append(constant: ",\"lambda\":")
        out.append(json: rates?.lambda.map(Self.asWritten) ?? signals.lambda)
        out.append(UInt8(ascii: "}"))
    }

    /// A rate is stored in single precision. Widened, 0.9 would be shown as 0.8999999761581421.
    private static func asWritten(_ rate: Double) -> Double { Double(Float(rate).description) ?? rate }
}
