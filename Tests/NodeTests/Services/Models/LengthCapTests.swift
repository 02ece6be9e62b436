import Spending
import Testing

@Suite("The length for a request without a limit")
struct LengthCapTests {
    @Test(
        "is the model's maximum if that much is left, whatever running calls hold",
        arguments: [
            [8_000, 8_000, 8_000], [8_000, 0, 8_000], [5_000, 5_000, 4_500], [5_000, 4_000, 3_600],
            [5_000, 2_000, 4_500],
            [1_100, 1_100, 1_024], [500, 400, 500], [3, 3, 16],
        ])
    func length(row: [Int]) { #expect(LengthCap.length(maximum: 8_000, left: row[0], free: row[1]) == row[2]) }

    @Test(
        "is an equal part of the rest for calls that can wait no longer",
        arguments: [[9_000, 5, 8_000], [6_000, 2, 2_000], [6_000, 50, 1_024]])
    func part(row: [Int]) { #expect(LengthCap.part(maximum: 8_000, free: row[0], calls: row[1]) == row[2]) }
}
