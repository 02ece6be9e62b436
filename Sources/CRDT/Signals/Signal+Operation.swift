extension Signal {
    /// An operation together with the strength that results from it. Packed into 32 bytes, because a node may hold
    /// millions.
    struct Operation: Equatable, Sendable {
        /// The raw values are part of the wire format.
        enum Kind: UInt64, Sendable { case touch, reward, penalty, tune }

        let stamp: HybridTimestamp
        /// The amount that a reward adds or a penalty subtracts. For `tune`, its bit pattern holds the encoded
        /// `SignalRates` instead. Rewards and penalties need no range check, because the resulting strength is clamped.
        let amount: Double
        /// The kind in the top two bits and the IEEE 754 bits of the strength below them. A strength is in 0...1, so
        /// its sign bit and highest exponent bit are always zero.
        private var bits: UInt64

        var kind: Kind { Kind(rawValue: bits >> 62)! }

        /// The strength right after this operation: 0 if the signal is gone, otherwise 0.01 to 1. This is derived from
        /// the earlier operations, so `==` ignores it.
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

        /// Applies this operation to a strength. A result below `removalThreshold` becomes 0.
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

        /// The reward factor and decay factor that a `tune` operation sets for its signal.
        var rates: SignalRates { SignalRates(bits: amount.bitPattern) ?? SignalRates() }

        /// A deterministic tie-breaker, so that all nodes keep the same operation if a faulty peer has given two the
        /// same stamp.
        func orders(before other: Self) -> Bool {
            (kind.rawValue, amount.bitPattern) < (other.kind.rawValue, other.amount.bitPattern)
        }

        static func == (a: Self, b: Self) -> Bool {
            a.stamp == b.stamp && a.kind == b.kind && a.amount.bitPattern == b.amount.bitPattern
        }

        /// Returns the hash of this operation, which is added to the per-minute sums that nodes compare to detect
        /// divergence. `key` identifies the signal.
        func hash(key: UInt64) -> UInt64 {
            let content = XXH64.avalanche(amount.bitPattern &+ kind.rawValue &* XXH64.p1)
            return XXH64.avalanche(
                key ^ XXH64.avalanche(stamp.time ^ XXH64.avalanche(stamp.replica.rawValue ^ content)))
        }
    }
}
