/// The result of one try of an approach.
public enum TrialOutcome: Sendable {
    case success, failure
}

/// The weighted numbers of an approach's successes and failures, and the estimate of its success rate that they give.
///
/// The estimate is the posterior distribution Beta(1 + successes, 1 + failures), which starts from a uniform prior.
public struct OutcomeCounts: Equatable, Sendable {
    /// The sum of the weights of all successes. The newest outcome weighs 1, and older ones less.
    public var successes: Double
    /// The sum of the weights of all failures.
    public var failures: Double

    /// Creates counts from finite numbers that are not negative. The default describes an untried approach.
    public init(successes: Double = 0, failures: Double = 0) { (self.successes, self.failures) = (successes, failures) }

    /// The mean of the posterior, from 0 to 1. It is 0.5 for an untried approach.
    public var successRate: Double { (1 + successes) / (2 + successes + failures) }

    /// A 95 % interval for the success rate, which is `0...1` for an untried approach.
    ///
    /// This is the score interval of Wilson, "Probable inference, the law of succession, and statistical inference"
    /// (JASA 22, 1927).
    public var successRateInterval: ClosedRange<Double> {
        let (z, tries) = (1.96, successes + failures)
        let variance = tries > 0 ? successes * failures / tries : 0
        let center = (successes + z * z / 2) / (tries + z * z)
        let radius = z * (variance + z * z / 4).squareRoot() / (tries + z * z)
        return max(0, center - radius)...min(1, center + radius)
    }

    /// Draws a success rate from the posterior. The same state of the generator gives the same number on every system.
    public func sample(using generator: inout some RandomNumberGenerator) -> Double {
        let wins = generator.gamma(shape: 1 + successes)
        return wins / (wins + generator.gamma(shape: 1 + failures))
    }
}

extension RandomNumberGenerator {
    /// Uniform between 0 and 1, excluding both.
    private mutating func uniform() -> Double { (Double(next() >> 12) + 0.5) / Double(1 << 52) }

    /// Standard normal, by the polar method (Knuth, The Art of Computer Programming, volume 2, section 3.4.1).
    private mutating func normal() -> Double {
        while true {
            let (x, y) = (2 * uniform() - 1, 2 * uniform() - 1)
            let square = x * x + y * y
            if square < 1 { return x * (-2 * PortableMath.log(square) / square).squareRoot() }
        }
    }

    /// Gamma-distributed, for a shape of at least 1. See Marsaglia and Tsang, "A simple method for generating gamma
    /// variables" (ACM TOMS 26, 2000), whose names the variables have.
    fileprivate mutating func gamma(shape: Double) -> Double {
        let d = shape - 1.0 / 3
        let c = 1 / (9 * d).squareRoot()
        while true {
            let x = normal()
            let root = 1 + c * x
            guard root > 0 else { continue }
            let v = root * root * root
            if PortableMath.log(uniform()) < x * x / 2 + d * (1 - v + PortableMath.log(v)) { return d * v }
        }
    }
}
