import Glibc

/// The targets of coverage-guided fuzzing. `.ci/soak` links this module with libFuzzer and AddressSanitizer, and
/// `swift test` runs the seeds.
///
/// A target accepts any bytes. It traps if the code under test does, or if an invariant that clients rely on is broken.
package enum Fuzzer: String, CaseIterable, Sendable {
    case core, peer, http, webSocket = "websocket", nats, json

    package func run(_ input: [UInt8]) {
        switch self {
        case .core: Script.run(input)
        case .peer: PeerTraffic.run(input)
        case .http: Parsers.http(input)
        case .webSocket: Parsers.webSocket(input)
        case .nats: Parsers.nats(input)
        case .json: Parsers.json(input)
        }
    }

    /// Valid inputs for the fuzzer to start from.
    package var seeds: [[UInt8]] {
        switch self {
        case .core: Script.seeds
        case .peer: PeerTraffic.seeds
        case .http: Parsers.httpSeeds
        case .webSocket: Parsers.webSocketSeeds
        case .nats: Parsers.natsSeeds
        case .json: Parsers.jsonSeeds
        }
    }

    /// The target that the variable `FUZZ_TARGET` names.
    fileprivate static let chosen: Fuzzer = {
        guard let name = getenv("FUZZ_TARGET"), let fuzzer = Fuzzer(rawValue: String(cString: name)) else {
            fatalError("set FUZZ_TARGET to one of \(allCases.map(\.rawValue))")
        }
        return fuzzer
    }()
}

/// Writes the seeds into the directory that the variable `FUZZ_SEEDS` names.
@_cdecl("LLVMFuzzerInitialize")
public func initializeFuzzer(_ count: UnsafeMutableRawPointer, _ arguments: UnsafeMutableRawPointer) -> CInt {
    guard let directory = getenv("FUZZ_SEEDS").map({ String(cString: $0) }) else { return 0 }
    for (number, seed) in Fuzzer.chosen.seeds.enumerated() {
        guard let file = fopen("\(directory)/seed-\(number)", "w") else { fatalError("cannot write to \(directory)") }
        fwrite(seed, 1, seed.count, file)
        fclose(file)
    }
    return 0
}

/// The entry point of libFuzzer.
@_cdecl("LLVMFuzzerTestOneInput")
public func fuzzOneInput(_ start: UnsafeRawPointer?, _ count: Int) -> CInt {
    Fuzzer.chosen.run(Array(UnsafeRawBufferPointer(start: start, count: count)))
    return 0
}
