@testable import CRDT

struct SignalStep {
    let operation: SignalOperation
    let stamp: HybridTimestamp

    init(_ operation: SignalOperation, _ stamp: HybridTimestamp) {
        self.operation = operation
        self.stamp = stamp
    }
}

/// The reference model: the value that a single broker computes by applying the operations in stamp order. It was
/// written from the formulas in docs/reference/signals.md, independently of the code under test.
func referenceReading(_ history: [SignalStep], atMs: UInt64, lambda: Double) -> Signal.Reading? {
    var strength: Double?
    // The signal's own decay factor, which applies until the signal has faded.
    var own: Double?
    var at: UInt64 = 0
    func pass(until ms: UInt64) {
        guard var s = strength else { return }
        for _ in (at / 60_000)..<(ms / 60_000) {
            s *= own ?? lambda
            if s < 0.01 { return (strength, own) = (nil, nil) }
        }
        strength = s
    }
    for step in history.sorted(by: { $0.stamp < $1.stamp }) where step.stamp.milliseconds <= atMs {
        pass(until: step.stamp.milliseconds)
        switch step.operation {
        case .touch: strength = strength ?? 0.3
        case .tune(let rates): (strength, own) = (strength ?? 0.3, rates.lambda)
        case .reward(let gain): strength = min(1, (strength ?? 0) + gain)
        case .penalty(let loss): strength = strength.map { max(0, $0 - loss) }
        }
        if let s = strength, s < 0.01 { (strength, own) = (nil, nil) }
        at = step.stamp.milliseconds
    }
    pass(until: atMs)
    return strength.map { Signal.Reading(strength: $0, lastUpdatedMs: at) }
}

/// Returns the bit patterns of a reading, for exact comparison.
func bits(_ reading: Signal.Reading?) -> [UInt64] {
    reading.map { [$0.strength.bitPattern, $0.lastUpdatedMs] } ?? []
}

func signal(_ history: [SignalStep], lambda: Double = Signal.defaultLambda) -> Signal {
    var signal = Signal(lambda: lambda)
    for step in history { signal.insert(step.operation, at: step.stamp) }
    return signal
}
