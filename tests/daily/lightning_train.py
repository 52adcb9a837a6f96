"""Trains a tiny model on two CPU devices, for which Lightning starts the second process itself."""

from pathlib import Path

import pytorch_lightning as lightning
import torch


class Model(lightning.LightningModule):  # type: ignore[misc]  # Only the soak tests install Lightning.
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        return self.layer(batch).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, logger=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(16, 4), batch_size=4))
Path(f"rank-{trainer.global_rank}").write_text(f"{trainer.global_rank} of {trainer.world_size}\n")
