//! Seeded random number generator: the only source of randomness in a run.

/// A deterministic random number generator.
#[derive(Debug, Clone)]
pub(crate) struct Rng(fastrand::Rng);

impl Rng {
    /// Creates a generator from a seed.
    #[must_use]
    pub(crate) fn new(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }

    /// Returns a number below `bound`, which must not be 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0.u64(..bound)
    }

    /// Returns an index below `len`, which must not be 0.
    pub(crate) fn index(&mut self, len: usize) -> usize {
        self.0.usize(..len)
    }

    /// Returns a number in `low..=high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.u64(low..=high)
    }

    /// Returns true with a probability of `percent` percent.
    pub(crate) fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns true with a probability of one in `cases`.
    pub(crate) fn one_in(&mut self, cases: u64) -> bool {
        self.below(cases) == 0
    }

    /// Returns a random element.
    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.index(items.len())]
    }

    /// Returns a random delay in microseconds for an event that recurs about every `mean_us`. The result is at least 1
    /// and at most eight times `mean_us`.
    pub(crate) fn delay_us(&mut self, mean_us: u64) -> u64 {
        // Use a geometric distribution in integer arithmetic, so that every machine computes the same value.
        let halves = u64::from(self.0.u64(..).leading_zeros().min(7));
        let within = self.below(mean_us.max(1)) + 1;
        mean_us * halves / 2 + within / 2 + 1
    }

    /// Returns an index below `len`. A larger `skew` makes low indexes more likely.
    pub(crate) fn skewed(&mut self, len: usize, skew: u32) -> usize {
        (0..=skew).map(|_| self.index(len)).min().unwrap_or(0)
    }
}
