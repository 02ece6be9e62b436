/// The name of this release. It is in the top module, so that changing it rebuilds little. The formats have a number of
/// their own (`ClusterVersion`).
enum Release {
    static let version = "0.5.0-dev"
}
