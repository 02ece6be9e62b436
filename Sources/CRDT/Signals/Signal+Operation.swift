extension Signal {
    /// One operation and the strength right after it, in 32 bytes, because there may be millions.
    struct Operation: Equatable, Sendable {
        /// The kind. Raw values are used on the wire.
        enum Kind: UInt64, Sendable { case touch, reward, penalty, tune }

        let stamp: HybridTimestamp
        /// What a reward adds or a penalty subtracts. It can be any number, because the result is clamped.
        let amount: Double
        /// The kind in the two top bits, and the IEEE 754 bits of the strength below them. The two top bits of a
        /// strength are always zero: they are the sign, and the highest exponent bit, which is set from 2 up.
        private var bits: UInt64

        var kind: Kind { Kind(rawValue: bits >> 62)! }

        /// The strength right after this operation: 0 (gone), or from 0.01 to 1. Computed from the operations before,
        /// and not compared.
        var strength: Double {
            get { Double(bitPattern: bits & ~(3 << 62)) }
            set {
                assert(newValue.bitPattern >> 62 == 0, "a strength is from 0 to 1, not \(newValue)")
                bits = bits & (3 << 62) | newValue.bitPattern
            }
        }

        init(_ kind: Kind, amount: Double, at stamp: HybridTimestamp) {
            self.stamp = stamp
            self.amount = amount
            bits = kind.rawValue << 62
        }

        init(_ operation: SignalOperation, at stamp: HybridTimestamp) {
            switch operation {
            case .touch: self.init(.touch, amount: 0, at: stamp)
            case .tune(let rates): self.init(.tune, amount: Double(bitPattern: rates.bits), at: stamp)
            case .reward(let gain): self.init(.reward, amount: gain, at: stamp)
            case .penalty(let loss): self.init(.penalty, amount: loss, at: stamp)
            }
        }

        /// The strength right after this operation, from the strength right before it. Below 0.01 the signal is gone,
        /// which gives 0.
        func strength(after before: Double) -> Double {
            let isGone = before < Signal.removalThreshold
            let after: Double =
                switch kind {
                case .touch, .tune: isGone ? Signal.initialStrength : before
                case .reward: min(1, (isGone ? 0 : before) + amount)
                case .penalty: isGone ? 0 : max(0, before - amount)
                }
            return after >= Signal.removalThreshold ? after : 0
        }

        /// What an operation that tunes has set.
        var rates: SignalRates { SignalRates(bits: amount.bitPattern) ?? SignalRates() }

        /// Orders operations. If a faulty peer has used one stamp for two operations, all nodes keep the same one.
        func orders(before other: Self) -> Bool {
            (kind.rawValue, amount.bitPattern) < (other.kind.rawValue, other.amount.bitPattern)
        }

        static func == (a: Self, b: Self) -> Bool {
            a.stamp == b.stamp && a.kind == b.kind && a.amount.bitPattern == b.amount.bitPattern
        }

        /// What the operation adds to the hash of its minute. `key` identifies the signal.
        func hash(key: UInt64) -> UInt64 {
            let content = XXH64.avalanche(amount.bitPattern &+ kind.rawValue &* XXH64.p1)
            return XXH64.avalanche(
                key ^ XXH64.avalanche(stamp.time ^ XXH64.avalanche(stamp.replica.rawValue ^ content)))
        }
    }
}
