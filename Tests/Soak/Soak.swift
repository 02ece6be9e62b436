import Glibc

/// The switch between the fast run of the unit tests and the full one.
///
/// `swift test` has to finish in a few minutes without optimisation, so long random and exhaustive tests run only a share
/// of their cases, and a few slow tests are skipped with `.enabled(if: Soak.isOn)`. `.ci/soak` sets `HYPHA_SOAK=1`, which
/// runs all of them in full.
public enum Soak {
    /// Whether `HYPHA_SOAK` is 1.
    public static let isOn = getenv("HYPHA_SOAK").map { String(cString: $0) } == "1"

    /// The size of a test, such as a number of seeds or a list of cases: `part` by default, and `whole` in a soak run.
    public static func share<Size>(_ part: Size, of whole: Size) -> Size { isOn ? whole : part }
}
