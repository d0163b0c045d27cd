//! The settings of AdamW, and the scalars that every trainer computes an update with.

/// Hyper-parameters of one update.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AdamW {
    /// Learning rate of this update.
    pub learning_rate: f64,
    /// Decay of the first and the second moment.
    pub betas: (f64, f64),
    /// Summand to the root of the second moment.
    pub eps: f64,
    /// Decoupled decay per unit of learning rate, for matrices only.
    pub weight_decay: f64,
}

/// The scalars of one update, folded in f64.
#[derive(Clone, Copy, Debug)]
pub struct Scalars {
    pub grad_scale: f32,
    pub keep: f32,
    pub b1: f32,
    pub b2: f32,
    pub step: f32,
    pub inv_root_bc2: f32,
    pub eps: f32,
}

impl Scalars {
    /// In the order of their declaration.
    pub fn to_array(self) -> [f32; 7] {
        [self.grad_scale, self.keep, self.b1, self.b2, self.step, self.inv_root_bc2, self.eps]
    }
}

impl AdamW {
    /// The scalars of update number `update`, from 1.
    #[expect(clippy::cast_possible_truncation, reason = "f32 is the arithmetic's precision")]
    pub fn scalars(&self, update: u64, grad_scale: f64, decay: bool) -> Scalars {
        let power = |b: f64| 1.0 - b.powf(update as f64);
        let keep = if decay { 1.0 - self.learning_rate * self.weight_decay } else { 1.0 };
        Scalars {
            grad_scale: grad_scale as f32,
            keep: keep as f32,
            b1: self.betas.0 as f32,
            b2: self.betas.1 as f32,
            step: (self.learning_rate / power(self.betas.0)) as f32,
            inv_root_bc2: (1.0 / power(self.betas.1).sqrt()) as f32,
            eps: self.eps as f32,
        }
    }

    /// Whether the gradient's norm alone shows that an update of finite weights and moments cannot overflow, as it
    /// usually does. This saves reading 2 GB in a step of 135 M parameters.
    ///
    /// A moment is a mean of finite numbers, and its square root at most 2e19; a weight moves by at most ten times the
    /// learning rate times that over `eps`.
    pub fn stays_finite(&self, norm: f64) -> bool {
        norm <= 1e15 && self.learning_rate / self.eps <= 1e15
    }
}
