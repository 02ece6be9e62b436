/// The exponential function and the logarithm, built from operations that IEEE 754 defines exactly. Those of the C library
/// may differ in the last bit between systems, and replicas must agree bit for bit. The relative error is below 1e-14.
enum PortableMath {
    private static let ln2 = 0.693_147_180_559_945_3

    /// e to the power of `-x`, for `x` from 0 to 700.
    static func exp(minus x: Double) -> Double {
        // Split off a power of two, and sum the Taylor series of the rest, which is at most ln(2) / 2.
        let halvings = Int(x / ln2 + 0.5)
        let rest = Double(halvings) * ln2 - x
        var (sum, term, index) = (1 + rest, rest, 2.0)
        while term.magnitude > 1e-17 {
            term *= rest / index
            sum += term
            index += 1
        }
        return sum * Double(bitPattern: UInt64(1_023 - halvings) << 52)
    }

    /// The natural logarithm of a positive, finite number.
    static func log(_ x: Double) -> Double {
        // Split off a power of two, and sum the series of ln((1 + z) / (1 - z)) for the rest.
        let isLarge = x.significand > 2.squareRoot()
        let (rest, doublings) = isLarge ? (x.significand / 2, x.exponent + 1) : (x.significand, x.exponent)
        let z = (rest - 1) / (rest + 1)
        var (sum, power, index) = (z, z, 3.0)
        while power.magnitude > 1e-17 {
            power *= z * z
            sum += power / index
            index += 2
        }
        return 2 * sum + Double(doublings) * ln2
    }
}
