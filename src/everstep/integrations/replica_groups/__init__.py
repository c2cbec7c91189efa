"""What the trainers' adapters for replica groups share. Begin with trainer.py."""
